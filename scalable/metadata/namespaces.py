"""Queries for namespaces."""

from dataclasses import dataclass
from typing import Any

from django.db.models.functions import Coalesce

from scalable.domain.errors import NamespaceNotFound
from scalable.domain.names import TopicName
from scalable.metadata.clock import ClockTimestamp, milliseconds
from scalable.models import Namespace, Topic


@dataclass(frozen=True, slots=True)
class NamespaceRecord:
    """A namespace. It rejects new topics while `deleting` is set."""

    namespace_id: int
    tenant: str
    name: str
    deleting: bool

    def __str__(self) -> str:
        return f"{self.tenant}/{self.name}"


@dataclass(frozen=True, slots=True)
class NamespaceSettingsRecord:
    """The defaults that a namespace sets for its topics. None means not set."""

    auto_scale_policy: dict[str, Any] | None
    retention_seconds: int | None
    session_grace_seconds: float | None
    deleting: bool
    created_at_ms: int


def read_settings(tenant: str, name: str) -> NamespaceSettingsRecord:
    """Return a namespace's settings or raise NamespaceNotFound."""
    row = Namespace.objects.filter(tenant=tenant, name=name).first()
    if row is None:
        raise NamespaceNotFound(namespace=f"{tenant}/{name}")
    return NamespaceSettingsRecord(
        row.auto_scale_policy,
        row.retention_seconds,
        row.session_grace_seconds,
        row.deleting,
        milliseconds(row.created_at),
    )


def insert(tenant: str, name: str) -> tuple[NamespaceRecord, bool]:
    """Create a namespace unless it exists. Return it and whether it was created."""
    row, is_new = Namespace.objects.get_or_create(
        tenant=tenant, name=name, defaults={"created_at": ClockTimestamp()}
    )
    return _to_record(row), is_new


def lock(tenant: str, name: str) -> NamespaceRecord:
    """Lock and return a namespace, or raise NamespaceNotFound. The lock blocks topic creation."""
    row = Namespace.objects.select_for_update(no_key=True).filter(tenant=tenant, name=name).first()
    if row is None:
        raise NamespaceNotFound(namespace=f"{tenant}/{name}")
    return _to_record(row)


def read(tenant: str, name: str) -> NamespaceRecord:
    """Return a namespace or raise NamespaceNotFound."""
    row = Namespace.objects.filter(tenant=tenant, name=name).first()
    if row is None:
        raise NamespaceNotFound(namespace=f"{tenant}/{name}")
    return _to_record(row)


def deleting(*, limit: int) -> list[NamespaceRecord]:
    """Return namespaces that are being deleted, oldest first."""
    return [_to_record(row) for row in Namespace.objects.filter(deleting=True).order_by("pk")[:limit]]


def begin_deleting(namespace_id: int) -> None:
    """Make the namespace reject new topics. The caller must hold its lock."""
    Namespace.objects.filter(pk=namespace_id).update(deleting=True)


def count_topics(namespace_id: int) -> int:
    return Topic.objects.filter(namespace_id=namespace_id).count()


def find_protected_topic(namespace: NamespaceRecord) -> TopicName | None:
    """Return one topic that has or inherits deletion protection."""
    is_protected = Coalesce("deletion_protection", "namespace__deletion_protection")
    rows = Topic.objects.alias(is_protected=is_protected).filter(
        is_protected=True, namespace_id=namespace.namespace_id
    )
    name = rows.values_list("name", flat=True).order_by("name").first()
    return None if name is None else TopicName(namespace.tenant, namespace.name, name)


def list_topics(namespace: NamespaceRecord, *, limit: int, newest_first: bool) -> list[tuple[TopicName, int]]:
    """Return (name, incarnation) for the `limit` oldest or newest topics of a namespace."""
    rows = Topic.objects.filter(namespace_id=namespace.namespace_id).order_by("-pk" if newest_first else "pk")
    return [
        (TopicName(namespace.tenant, namespace.name, name), incarnation)
        for name, incarnation in rows.values_list("name", "pk")[:limit]
    ]


def delete(namespace_id: int) -> None:
    """Delete an empty namespace. The caller must hold its lock."""
    Namespace.objects.filter(pk=namespace_id).delete()


def _to_record(row: Namespace) -> NamespaceRecord:
    return NamespaceRecord(row.pk, row.tenant, row.name, row.deleting)
