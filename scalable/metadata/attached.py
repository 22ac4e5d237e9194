"""Queries for attached Pulsar clusters and the mirrors of their topics."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from typing import Any, NamedTuple, cast

import msgspec
from django.conf import settings
from django.db import transaction
from django.db.models import Count, Exists, F, OuterRef, Q, QuerySet

from scalable.db import prepared
from scalable.db.rows import update_rows
from scalable.domain.attached.obstacles import (
    BrokerVersion,
    RetentionObstacle,
    VersionObstacle,
    find_version_obstacle,
    forbids_all_changes,
)
from scalable.domain.attached.quotas import NamespaceQuota
from scalable.domain.attached.topics import (
    STALE_AFTER_SECONDS,
    Allowance,
    Attachment,
    Mode,
    Observation,
    RemoteStats,
    RemoteSubscription,
    pulsar_policy,
    tenant_prefix,
    track_backlogs,
)
from scalable.domain.autoscale.policy import EffectivePolicy
from scalable.domain.capabilities import ClusterAccess
from scalable.domain.errors import AttachedClusterNotFound, PulsarUnavailable, TopicNotFound
from scalable.domain.names import NamespaceName, TopicName, is_attached
from scalable.metadata import leases
from scalable.metadata.attached_credentials import to_credentials
from scalable.metadata.clock import (
    ClockTimestamp,
    database_now,
    milliseconds,
    optional_milliseconds,
    seconds_from_now,
    to_datetime,
)
from scalable.metadata.leases import Lease
from scalable.models import AttachedCluster, AttachedTopic, Namespace, SegmentLoad, Subscription, Topic
from scalable.models.credentials import Credential
from scalable.pulsar.client import PulsarConfig
from scalable.wire.rest import ClusterState

# Clusters and poll leases
#
# A cluster is locked before any of its topics.


LEASE_SECONDS = 45
"""Much longer than a request to Pulsar, whose writes the database cannot fence."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterRecord:
    """A cluster without its credentials. `managed_topics` counts the overrides that must be restored."""

    name: str
    admin_url: str
    service_url: str
    has_token: bool
    has_client_certificate: bool
    has_ca_certificate: bool
    oauth2: dict[str, str] | None
    namespaces: list[str]
    mode: Mode
    allows: list[Allowance]
    state: ClusterState
    polled_at_ms: int | None
    error: str | None
    topics: int
    stale_topics: int
    managed_topics: int
    topic_limit: int
    omitted_topics: int
    is_reachable: bool
    brokers: list[BrokerVersion]
    upgrade_confirmed_at_ms: int | None
    version_obstacle: VersionObstacle | None


@dataclass(frozen=True, slots=True)
class PollLease(Lease[AttachedCluster]):
    """A worker's exclusive right to poll a cluster, and the cluster's settings when it was granted."""

    cluster: str
    namespaces: list[str]
    detaching: bool
    forced: bool


def list_clusters() -> list[ClusterRecord]:
    """Return all clusters in name order."""
    stale_at = seconds_from_now(-STALE_AFTER_SECONDS)
    # A new topic has missed no poll yet.
    is_new = Q(topics__polled_at=None, topics__topic__created_at__gt=stale_at)
    rows = AttachedCluster.objects.order_by("name").annotate(
        total=Count("topics"),
        fresh=Count("topics", filter=Q(topics__error=None) & (Q(topics__polled_at__gt=stale_at) | is_new)),
        managed=Count("topics", filter=Q(topics__override_saved=True)),
        recent=Count("pk", filter=Q(polled_at__gt=stale_at)),
    )

    return [
        ClusterRecord(
            name=row.name,
            admin_url=row.admin_url,
            service_url=row.service_url,
            has_token=row.token is not None and row.oauth2 is None,
            has_client_certificate=row.client_key is not None,
            has_ca_certificate=bool(row.ca_certificate),
            oauth2=row.oauth2,
            namespaces=row.namespaces,
            mode=cast(Mode, row.mode),
            allows=cast(list[Allowance], row.allows),
            state=_state(row, is_recent=bool(row.recent)),
            polled_at_ms=optional_milliseconds(row.polled_at),
            error=row.error,
            topics=row.total,
            stale_topics=row.total - row.fresh,
            managed_topics=row.managed,
            topic_limit=row.topic_limit,
            omitted_topics=row.omitted_topics,
            is_reachable=row.reachable,
            brokers=_to_brokers(row),
            upgrade_confirmed_at_ms=optional_milliseconds(row.upgrade_confirmed_at),
            version_obstacle=cast(VersionObstacle | None, row.version_obstacle),
        )
        for row in rows
    ]


def _to_brokers(row: AttachedCluster) -> list[BrokerVersion]:
    return [BrokerVersion(*broker) for broker in row.broker_versions or ()]


def _state(row: AttachedCluster, *, is_recent: bool) -> ClusterState:
    if row.detaching:
        return "DETACHING"
    if row.reachable and row.polled_at is None:
        return "CONNECTING"
    return "CONNECTED" if row.reachable and is_recent else "STALE"


def read_cluster(name: str) -> ClusterRecord:
    """Return a cluster, or raise AttachedClusterNotFound."""
    for cluster in list_clusters():
        if cluster.name == name:
            return cluster
    raise AttachedClusterNotFound(cluster=name)


def read_access(name: str) -> ClusterAccess:
    """A cluster that is missing or detaching allows nothing."""
    rows = AttachedCluster.objects.filter(name=name, detaching=False)
    row: Any = rows.values_list("allows", "version_obstacle", "namespaces").first()
    return ClusterAccess(*row) if row else ClusterAccess()


def read_config(name: str, *, token: str | None = None, client_key: str | None = None) -> PulsarConfig:
    """Return a cluster's address and credentials. `token` and `client_key` replace the stored ones.

    Raises AttachedClusterNotFound, CredentialUnreadable, or PulsarUnavailable for an expired OAuth2 token.
    """
    row = AttachedCluster.objects.filter(name=name).first()
    if row is None:
        raise AttachedClusterNotFound(cluster=name)

    renewal = None
    if token is None:
        renewal = to_credentials(row).renewal
        if renewal and renewal.validity.has_expired(milliseconds(database_now())):
            raise PulsarUnavailable(problem="its OAuth2 token has expired, and no poll has renewed it")
        token = row.token.reveal() if row.token else ""
    if client_key is None:
        client_key = row.client_key.reveal() if row.client_key else ""

    hosts = tuple(settings.PULSAR_BROKER_HOSTS)
    return PulsarConfig(
        admin_url=row.admin_url,
        service_url=row.service_url,
        token=token,
        tls_ca_pem=row.ca_certificate,
        tls_cert_pem=row.client_certificate,
        tls_key_pem=client_key,
        broker_hosts=hosts,
        may_be_outdated=forbids_all_changes(cast(VersionObstacle | None, row.version_obstacle)),
        read_again=partial(read_config, name) if renewal else None,
    )


def lock_settings() -> None:
    """Serialize attaching, updating and detaching until the transaction ends."""
    prepared.execute("SELECT pg_advisory_xact_lock('scalable_attachedcluster'::regclass::bigint)")


def insert_cluster(name: str, **columns: Any) -> None:
    AttachedCluster.objects.create(name=name, **columns)


def config_columns(config: PulsarConfig) -> dict[str, Any]:
    """Return the column values for an address and its credentials. Raises SecretKeyRequired."""
    token = Credential.encrypt(config.token) if config.token else None
    return {
        "admin_url": config.admin_url,
        "service_url": config.service_url,
        "token": token,
        "ca_certificate": config.tls_ca_pem,
        "client_certificate": config.tls_cert_pem,
        "client_key": Credential.encrypt(config.tls_key_pem) if config.tls_key_pem else None,
    }


def lock_cluster(name: str) -> int | None:
    """Lock a cluster as a poll's transactions do. Return its id, or None if it is missing or detaching."""
    row = AttachedCluster.objects.select_for_update(no_key=True).filter(name=name).only("detaching").first()
    return row.pk if row and not row.detaching else None


class Versions(NamedTuple):
    """What is known about the versions of a cluster's brokers."""

    brokers: Sequence[BrokerVersion]
    upgrade_confirmed_at: datetime | None

    @property
    def obstacle(self) -> VersionObstacle | None:
        return find_version_obstacle(self.brokers, is_upgrade_confirmed=self.upgrade_confirmed_at is not None)


def lock_versions(name: str) -> Versions:
    """Lock a cluster as a poll's transactions do. Raises AttachedClusterNotFound."""
    rows = AttachedCluster.objects.select_for_update(no_key=True).filter(name=name)
    row = rows.only("broker_versions", "upgrade_confirmed_at").first()
    if row is None:
        raise AttachedClusterNotFound(cluster=name)
    return Versions(_to_brokers(row), row.upgrade_confirmed_at)


def write_versions(name: str, versions: Versions) -> None:
    AttachedCluster.objects.filter(name=name).update(
        broker_versions=versions.brokers,
        upgrade_confirmed_at=versions.upgrade_confirmed_at,
        version_obstacle=versions.obstacle,
    )


def read_quotas(cluster: str | None = None) -> dict[str, dict[str, NamespaceQuota]]:
    """Return the backlog quotas of one cluster or of all, by cluster and Pulsar's namespace."""
    rows = AttachedCluster.objects.filter(backlog_quotas__isnull=False, detaching=False)
    if cluster is not None:
        rows = rows.filter(name=cluster)
    stored = dict(rows.values_list("name", "backlog_quotas"))
    return msgspec.convert(stored, dict[str, dict[str, NamespaceQuota]])


def write_quotas(lease: PollLease, quotas: Mapping[str, NamespaceQuota]) -> None:
    """Raises LeaseLost."""
    lease.update(backlog_quotas=msgspec.to_builtins(quotas))


def schedule_poll(name: str, **columns: Any) -> None:
    """Lock a cluster, make its next poll due now, and update `columns`."""
    AttachedCluster.objects.filter(name=name).update(next_poll_at=None, **columns)


@transaction.atomic
def lease_due_cluster(*, interval_seconds: float) -> list[PollLease]:
    """Lease the clusters that are due, and schedule their next poll."""
    due = AttachedCluster.objects.filter(
        Q(next_poll_at=None) | Q(next_poll_at__lte=ClockTimestamp()),
        Q(lease_expires_at=None) | Q(lease_expires_at__lte=ClockTimestamp()),
    )
    rows = list(due.select_for_update(no_key=True, skip_locked=True))
    return [_lease_cluster(row, interval_seconds) for row in rows]


def lease_all_clusters() -> list[PollLease]:
    """Lease every cluster, also from a worker that is polling it."""
    return [_lease_cluster(row, interval_seconds=0) for row in AttachedCluster.objects.order_by("pk")]


def _lease_cluster(row: AttachedCluster, interval_seconds: float) -> PollLease:
    expires_at = seconds_from_now(LEASE_SECONDS)
    next_poll_at = seconds_from_now(interval_seconds)
    token = leases.take(AttachedCluster, row.pk, lease_expires_at=expires_at, next_poll_at=next_poll_at).token
    return PollLease(AttachedCluster, row.pk, token, row.name, row.namespaces, row.detaching, row.forced)


def renew_lease(lease: PollLease) -> None:
    """Extend a lease, or raise LeaseLost. This fences the rest of the caller's transaction."""
    lease.update(lease_expires_at=seconds_from_now(LEASE_SECONDS))


def release_lease(
    lease: PollLease, *, reachable: bool, error: str | None, topic_limit: int | None, omitted_topics: int
) -> None:
    """Record the result of a poll, or raise LeaseLost. `topic_limit` is None if the poll did not learn it."""
    lease.update(
        lease_expires_at=None,
        reachable=reachable,
        error=error,
        polled_at=ClockTimestamp() if reachable else F("polled_at"),
        topic_limit=topic_limit or F("topic_limit"),
        omitted_topics=omitted_topics,
    )


def take_sample_sequence(lease: PollLease) -> int:
    """Number the sample message that the caller's transaction stores, or raise LeaseLost."""
    lease.update(next_sample_sequence=F("next_sample_sequence") + 1)
    return lease.read().next_sample_sequence - 1


# Mirrors
#
# Writers must hold the topic lock.

_UPDATE_UNLOCKED = """
UPDATE scalable_attachedtopic SET {column} = %s WHERE topic_id = ANY(ARRAY(
    SELECT topic_id FROM scalable_attachedtopic WHERE topic_id = ANY(%s::bigint[])
    FOR NO KEY UPDATE SKIP LOCKED))
"""
_CAN_REQUEST_READING = """
SELECT 1 FROM scalable_attachedtopic
WHERE topic_id = %s AND read_at_ms IS NOT NULL AND NOT current_setting('transaction_read_only')::boolean
"""
_DELETE_LOADS = """
DELETE FROM scalable_segmentload
WHERE (topic_id, segment_id) IN (SELECT * FROM unnest(%s::bigint[], %s::bigint[]))
"""


def read_mirror(incarnation: int) -> Attachment:
    """Return the state of an attached topic, or raise TopicNotFound."""
    for attachment in _select(pk=incarnation):
        return attachment
    raise TopicNotFound(topic=f"#{incarnation}")


def read_mirrors(incarnations: Collection[int]) -> dict[int, Attachment]:
    """Return attachments by incarnation. An empty collection needs no query."""
    if not incarnations:
        return {}
    return {attachment.incarnation: attachment for attachment in _select(pk__in=incarnations)}


def list_mirrors(cluster: str) -> list[Attachment]:
    return _select(cluster__name=cluster)


def list_managed_namesakes(remote_name: TopicName) -> list[Attachment]:
    """Return the topics of all clusters that have this name in Pulsar and a saved override."""
    return _select(remote_name=str(remote_name), override_saved=True)


def list_obstructed() -> list[Attachment]:
    """Return the topics of all clusters that have a hold, or an obstacle in `manage` mode."""
    is_in_manage = Q(mode="manage") | Q(mode=None, cluster__mode="manage")
    has_obstacle = Q(retention_obstacle__isnull=False) | Q(cluster__version_obstacle__isnull=False)
    return _select(Q(hold__isnull=False) | (is_in_manage & has_obstacle), cluster__detaching=False)


def _is_fresh() -> Q:
    return Q(error=None, polled_at__gt=seconds_from_now(-STALE_AFTER_SECONDS))


def _select(*filters: Q, **conditions: Any) -> list[Attachment]:
    rows = AttachedTopic.objects.filter(*filters, **conditions).select_related("cluster").order_by("pk")
    rows = rows.defer("observation", "cluster__ca_certificate", "cluster__broker_versions")

    return [
        Attachment(
            incarnation=row.pk,
            cluster=row.cluster.name,
            remote_name=TopicName.parse(row.remote_name),
            mode=_effective_mode(row),
            topic_mode=cast(Mode | None, row.mode),
            stale=not row.is_fresh,
            error=row.error,
            polled_at_ms=optional_milliseconds(row.polled_at),
            autoscaler_off=row.autoscaler_off,
            override_saved=row.override_saved,
            saved_override=row.saved_override,
            epoch_offset=row.epoch_offset,
            read_at_ms=row.read_at_ms,
            rest_digest=row.rest_digest,
            version_obstacle=cast(VersionObstacle | None, row.cluster.version_obstacle),
            retention_obstacle=cast(RetentionObstacle | None, row.retention_obstacle),
            hold=row.hold["subscription"] if row.hold else None,
        )
        for row in rows.annotate(is_fresh=_is_fresh())
    ]


def _effective_mode(row: AttachedTopic) -> Mode:
    """A topic that is no longer wanted stays until a poll has restored its override."""
    name = TopicName.parse(row.remote_name)
    selected = row.cluster.namespaces
    if row.cluster.detaching or (selected and f"{name.tenant}/{name.namespace}" not in selected):
        return "observe"
    return cast(Mode, row.mode or row.cluster.mode)


def read_observation(incarnation: int) -> Observation:
    """Return the last successful poll of a topic, or an empty one."""
    return read_observations([incarnation]).get(incarnation, Observation())


def read_observations(incarnations: Collection[int]) -> dict[int, Observation]:
    """The observation of a resting topic is not stored again, so its time is that of the last poll."""
    rows = AttachedTopic.objects.filter(pk__in=incarnations).values_list("pk", "observation", "polled_at")
    return {
        key: msgspec.convert(
            {**body, "atMs": optional_milliseconds(polled_at) or 0}, Observation, str_keys=True
        )
        for key, body, polled_at in rows
    }


def read_pulsar_policies(incarnations: Collection[int] | None = None) -> dict[int, EffectivePolicy]:
    """Return Pulsar's policy for those of the topics, or of all, that this server does not scale."""
    conditions = {} if incarnations is None else {"pk__in": incarnations}
    unmanaged = [
        attachment.incarnation for attachment in _select(**conditions) if attachment.is_scaled_by_pulsar
    ]

    rows = AttachedTopic.objects.filter(pk__in=unmanaged)
    policies = rows.values_list("pk", "observation__stats__autoScale__policy")
    return {incarnation: pulsar_policy(fields or {}) for incarnation, fields in policies}


def is_scaled_by_pulsar(name: TopicName) -> bool:
    """Return whether a topic is attached, and not scaled by this server. A local one needs no query."""
    if not is_attached(name.tenant):
        return False

    topic = Topic.objects.filter(
        namespace__tenant=name.tenant, namespace__name=name.namespace, name=name.name
    )
    return any(attachment.is_scaled_by_pulsar for attachment in _select(pk__in=topic.values("pk")))


def select_stale() -> QuerySet[AttachedTopic, Any]:
    """Return a subquery for the incarnations of the stale topics."""
    return AttachedTopic.objects.exclude(_is_fresh()).values("pk")


def filter_paths(paths: Collection[str], condition: Q) -> set[str]:
    """Return the attached topics among `paths` that meet a condition on `Topic`. Local ones need no query."""
    names = {path.rpartition("/")[2] for path in paths if is_attached(path)}
    rows = Topic.objects.filter(condition, name__in=names)
    return {"/".join(row) for row in rows.values_list("namespace__tenant", "namespace__name", "name")}


def list_due_inspections(cluster: str, *, now_ms: int, limit: int) -> dict[int, TopicName]:
    """Return the names in Pulsar of the topics that have a segment to inspect, by incarnation.

    Topics with consumers come first, because only an inspection shows whether a consumer is stuck.
    """
    rows = AttachedTopic.objects.filter(
        _is_fresh(),
        cluster__name=cluster,
        observation__inspectAtMs__gt=0,
        observation__inspectAtMs__lte=now_ms,
    )
    has_consumers = Exists(Subscription.objects.filter(topic_id=OuterRef("pk"), remote_consumers__gt=0))
    rows = rows.order_by(has_consumers.desc(), "observation__inspectAtMs")
    return {key: TopicName.parse(name) for key, name in rows.values_list("pk", "remote_name")[:limit]}


def list_remote_names(namespace: NamespaceName, *, limit: int) -> list[TopicName]:
    """Return the names in Pulsar of an attached namespace's first topics."""
    rows = AttachedTopic.objects.filter(
        topic__namespace__tenant=namespace.tenant, topic__namespace__name=namespace.namespace
    )
    names = rows.order_by("topic__name").values_list("remote_name", flat=True)
    return [TopicName.parse(name) for name in names[:limit]]


def list_large_topics(namespace: NamespaceName, *, min_bytes: int) -> list[int]:
    """Return the topics of a namespace whose last measured size reaches `min_bytes`."""
    rows = Topic.objects.filter(namespace__tenant=namespace.tenant, namespace__name=namespace.namespace)
    return list(rows.filter(stats__storage_bytes__gte=min_bytes).values_list("pk", flat=True))


def list_topics_with_backlog(namespace: NamespaceName) -> list[int]:
    rows = AttachedTopic.objects.filter(
        topic__namespace__tenant=namespace.tenant,
        topic__namespace__name=namespace.namespace,
        observation__inspectAtMs__gt=0,
    )
    return list(rows.values_list("pk", flat=True))


def list_empty_namespaces(cluster: str) -> list[NamespaceName]:
    rows = Namespace.objects.filter(tenant__startswith=tenant_prefix(cluster), topics=None)
    return [NamespaceName(row.tenant, row.name) for row in rows]


def insert_mirror(incarnation: int, *, cluster_id: int, remote_name: TopicName, epoch_offset: int) -> None:
    AttachedTopic.objects.create(
        topic_id=incarnation, cluster_id=cluster_id, remote_name=str(remote_name), epoch_offset=epoch_offset
    )


def update_mirror(incarnation: int, **columns: Any) -> None:
    AttachedTopic.objects.filter(pk=incarnation).update(**columns)


def write_observations(observations: Mapping[int, Observation], rest_digests: Mapping[int, str]) -> None:
    """Store successful polls by incarnation. The topics without a digest do not rest."""
    rows = [
        AttachedTopic(
            pk=incarnation,
            observation=msgspec.to_builtins(observation, str_keys=True),
            polled_at=to_datetime(observation.at_ms),
            rest_digest=rest_digests.get(incarnation),
            error=None,
        )
        for incarnation, observation in observations.items()
    ]
    update_rows(rows, ["observation", "polled_at", "rest_digest", "error"])


@transaction.atomic
def confirm_resting(lease: PollLease, incarnations: Collection[int], *, at_ms: int) -> None:
    """Record a poll that found topics as they were. This needs no topic lock. Raises LeaseLost."""
    renew_lease(lease)
    _update_unlocked(incarnations, "polled_at", to_datetime(at_ms))


@transaction.atomic
def mark_read(lease: PollLease, incarnations: Collection[int], *, at_ms: int) -> None:
    """Set `Attachment.read_at_ms`. This needs no topic lock. Raises LeaseLost."""
    renew_lease(lease)
    _update_unlocked(incarnations, "read_at_ms", at_ms)


def request_reading(incarnation: int) -> None:
    """Have the next poll read a topic on its own. This needs no topic lock, nor a writable database."""
    if prepared.execute(_CAN_REQUEST_READING, [incarnation]):
        _update_unlocked([incarnation], "read_at_ms", None)


def request_retention_checks(namespace: NamespaceName) -> None:
    """Like `request_reading`, for the topics of a namespace of mirrors that lack a retention."""
    rows = AttachedTopic.objects.filter(
        topic__namespace__tenant=namespace.tenant,
        topic__namespace__name=namespace.namespace,
        retention_obstacle__isnull=False,
    )
    _update_unlocked(list(rows.values_list("pk", flat=True)), "read_at_ms", None)


def _update_unlocked(incarnations: Collection[int], column: str, value: object) -> None:
    """Skip the rows that are being changed, instead of waiting for them outside the lock order."""
    if incarnations:
        prepared.run(_UPDATE_UNLOCKED.format(column=column), [value, list(incarnations)], prepare=False)


def write_waits(incarnation: int, observation: Observation) -> None:
    """Store an observation to which an inspection was added. A stale topic stays stale."""
    update_mirror(incarnation, observation=msgspec.to_builtins(observation, str_keys=True))


def write_subscriptions(incarnation: int, remote: Mapping[str, RemoteSubscription]) -> bool:
    """Make a mirror's subscriptions and consumer counts match Pulsar's. Return whether they changed."""
    rows = Subscription.objects.filter(topic_id=incarnation)
    stored_states = set(rows.values_list("name", "type", "remote_consumers"))
    remote_states = {
        (name, subscription.type.value, subscription.consumer_count) for name, subscription in remote.items()
    }
    if stored_states == remote_states:
        return False

    # The lock makes the cascade see the rows that the stats collector is adding.
    removed_ids = [row.pk for row in rows.exclude(name__in=list(remote)).select_for_update()]
    rows.filter(pk__in=removed_ids).delete()

    changed_rows = [
        Subscription(
            topic_id=incarnation, name=name, type=kind, remote_consumers=count, created_at=ClockTimestamp()
        )
        for name, kind, count in remote_states - stored_states
    ]
    Subscription.objects.bulk_create(
        changed_rows,
        update_conflicts=True,
        unique_fields=["topic", "name"],
        update_fields=["type", "remote_consumers"],
    )
    return True


def write_subscription(incarnation: int, name: str, state: RemoteSubscription | None) -> None:
    """Replace or remove one subscription of the last poll. A backlog that remains keeps its age.

    The brokers' reports do not show the change yet, so the next poll reads the topic on its own.
    """
    observation = read_observation(incarnation)
    subscriptions = {key: value for key, value in observation.stats.subscriptions.items() if key != name}
    waits = {key: value for key, value in observation.waits.items() if key != name}
    if state is not None:
        subscriptions[name] = state
        alone = Observation(milliseconds(database_now()), RemoteStats(subscriptions={name: state}))
        waits |= track_backlogs(alone, observation.waits).waits

    missing_cursors = dict(observation.missing_cursors)
    if name in missing_cursors and (
        state is None or state.segments.keys() >= {*missing_cursors[name].segment_ids}
    ):
        del missing_cursors[name]

    stats = msgspec.structs.replace(observation.stats, subscriptions=subscriptions)
    updated = msgspec.structs.replace(observation, stats=stats, missing_cursors=missing_cursors)
    updated = updated.with_waits(waits)
    body = msgspec.to_builtins(updated, str_keys=True)
    update_mirror(incarnation, observation=body, read_at_ms=None, rest_digest=None)
    write_subscriptions(incarnation, subscriptions)


def read_loads(incarnations: Collection[int]) -> dict[int, dict[int, bool]]:
    """Return whether each stored load is above zero, by incarnation and segment id."""
    rows = SegmentLoad.objects.filter(topic_id__in=incarnations).values_list(
        "topic_id", "segment_id", "msg_rate_in", "msg_rate_out"
    )
    loads: dict[int, dict[int, bool]] = {}
    for incarnation, segment_id, *rates in rows:
        loads.setdefault(incarnation, {})[segment_id] = any(rates)
    return loads


def delete_segment_loads(segments: Collection[tuple[int, int]]) -> None:
    """Make loads unknown, given their incarnations and segment ids."""
    if segments:
        prepared.run(_DELETE_LOADS, [list(column) for column in zip(*segments, strict=True)], prepare=False)


def write_error(incarnations: Collection[int], error: str) -> None:
    """Record a failed poll of topics, and make their loads unknown."""
    AttachedTopic.objects.filter(pk__in=incarnations).exclude(error=error).update(error=error)
    SegmentLoad.objects.filter(topic_id__in=incarnations).delete()


def delete_mirror(incarnation: int) -> None:
    AttachedTopic.objects.filter(pk=incarnation).delete()
