"""Queries for attached clusters and their poll leases. A cluster is locked before any of its topics."""

from dataclasses import dataclass
from typing import Any, Literal, cast

from django.db import transaction
from django.db.models import Count, F, Q

from scalable.domain.attached.control import STALE_AFTER_SECONDS, Mode
from scalable.domain.errors import AttachedClusterNotFound, LeaseLost
from scalable.metadata.clock import ClockTimestamp, optional_milliseconds, seconds_from_now
from scalable.models import AttachedCluster
from scalable.models.credentials import Credential
from scalable.pulsar.config import PulsarConfig
from scalable.utils import prepared

ClusterState = Literal["CONNECTING", "CONNECTED", "STALE", "DETACHING"]

LEASE_SECONDS = 45
"""Much longer than a request to Pulsar, whose writes the database cannot fence."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterRecord:
    """A cluster without its credentials. `managed_topics` counts the overrides that must be restored."""

    name: str
    admin_url: str
    has_token: bool
    namespaces: list[str]
    mode: Mode
    state: ClusterState
    polled_at_ms: int | None
    error: str | None
    topics: int
    stale_topics: int
    managed_topics: int


@dataclass(frozen=True, slots=True)
class PollLease:
    """A worker's exclusive right to poll a cluster, and the cluster's settings when it was granted."""

    cluster_id: int
    token: int
    cluster: str
    namespaces: list[str]
    detaching: bool
    forced: bool


def list_all() -> list[ClusterRecord]:
    """Return all clusters in name order."""
    oldest = seconds_from_now(-STALE_AFTER_SECONDS)
    rows = AttachedCluster.objects.order_by("name").annotate(
        total=Count("topics"),
        fresh=Count("topics", filter=Q(topics__error=None, topics__polled_at__gt=oldest)),
        managed=Count("topics", filter=Q(topics__override_saved=True)),
        recent=Count("pk", filter=Q(polled_at__gt=oldest)),
    )
    return [
        ClusterRecord(
            name=row.name,
            admin_url=row.admin_url,
            has_token=row.token is not None,
            namespaces=row.namespaces,
            mode=cast(Mode, row.mode),
            state=_state(row, is_recent=bool(row.recent)),
            polled_at_ms=optional_milliseconds(row.polled_at),
            error=row.error,
            topics=row.total,
            stale_topics=row.total - row.fresh,
            managed_topics=row.managed,
        )
        for row in rows
    ]


def _state(row: AttachedCluster, *, is_recent: bool) -> ClusterState:
    if row.detaching:
        return "DETACHING"
    if row.reachable and row.polled_at is None:
        return "CONNECTING"
    return "CONNECTED" if row.reachable and is_recent else "STALE"


def read(name: str) -> ClusterRecord:
    """Return a cluster, or raise AttachedClusterNotFound."""
    for cluster in list_all():
        if cluster.name == name:
            return cluster
    raise AttachedClusterNotFound(cluster=name)


def read_config(name: str, *, token: str | None = None) -> PulsarConfig:
    """Return a cluster's address and credentials. `token` replaces the stored one.

    Raises AttachedClusterNotFound or CredentialUnreadable.
    """
    row = AttachedCluster.objects.filter(name=name).first()
    if row is None:
        raise AttachedClusterNotFound(cluster=name)
    if token is None:
        token = row.token.reveal() if row.token else ""
    return PulsarConfig(admin_url=row.admin_url, token=token, tls_ca_pem=row.ca_certificate)


def lock_settings() -> None:
    """Serialize attaching, updating and detaching until the transaction ends."""
    prepared.execute("SELECT pg_advisory_xact_lock('scalable_attachedcluster'::regclass::bigint)")


def insert(name: str, config: PulsarConfig, *, mode: Mode, namespaces: list[str]) -> None:
    AttachedCluster.objects.create(name=name, mode=mode, namespaces=namespaces, **config_columns(config))


def config_columns(config: PulsarConfig) -> dict[str, Any]:
    """Return the column values for an address and its credentials. Raises SecretKeyRequired."""
    token = Credential.encrypt(config.token) if config.token else None
    return {"admin_url": config.admin_url, "token": token, "ca_certificate": config.tls_ca_pem}


def schedule(name: str, **columns: Any) -> None:
    """Lock a cluster, make its next poll due now, and update `columns`."""
    AttachedCluster.objects.filter(name=name).update(next_poll_at=None, **columns)


@transaction.atomic
def lease_due(*, interval_seconds: float) -> list[PollLease]:
    """Lease the clusters that are due, and schedule their next poll."""
    due = AttachedCluster.objects.filter(
        Q(next_poll_at=None) | Q(next_poll_at__lte=ClockTimestamp()),
        Q(lease_expires_at=None) | Q(lease_expires_at__lte=ClockTimestamp()),
    )
    leases = [
        PollLease(row.pk, row.lease_token + 1, row.name, row.namespaces, row.detaching, row.forced)
        for row in due.select_for_update(no_key=True, skip_locked=True)
    ]
    AttachedCluster.objects.filter(pk__in=[lease.cluster_id for lease in leases]).update(
        lease_token=F("lease_token") + 1,
        lease_expires_at=seconds_from_now(LEASE_SECONDS),
        next_poll_at=seconds_from_now(interval_seconds),
    )
    return leases


def renew(lease: PollLease) -> None:
    """Extend a lease, or raise LeaseLost. This fences the rest of the caller's transaction."""
    _fenced_update(lease, lease_expires_at=seconds_from_now(LEASE_SECONDS))


def release(lease: PollLease, *, reachable: bool, error: str | None) -> None:
    """Record the result of a poll, or raise LeaseLost."""
    polled_at = ClockTimestamp() if reachable else F("polled_at")
    _fenced_update(lease, lease_expires_at=None, reachable=reachable, error=error, polled_at=polled_at)


def take_sample_sequence(lease: PollLease) -> int:
    """Number the sample message that the caller's transaction stores, or raise LeaseLost."""
    _fenced_update(lease, next_sample_sequence=F("next_sample_sequence") + 1)
    return AttachedCluster.objects.get(pk=lease.cluster_id).next_sample_sequence - 1


def delete(lease: PollLease) -> None:
    """Delete a cluster that has no topics, unless the lease was lost."""
    AttachedCluster.objects.filter(pk=lease.cluster_id, lease_token=lease.token).delete()


def _fenced_update(lease: PollLease, **columns: Any) -> None:
    if not AttachedCluster.objects.filter(pk=lease.cluster_id, lease_token=lease.token).update(**columns):
        raise LeaseLost(resource=f"Pulsar cluster {lease.cluster}", token=lease.token)
