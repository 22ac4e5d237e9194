"""Read and change storage policies. A change affects only new batches."""

from typing import NamedTuple

from django.conf import settings
from django.db import transaction

from scalable.domain.access import SYSTEM_TENANT
from scalable.domain.errors import InvalidParameter
from scalable.domain.names import TopicName
from scalable.domain.topics.storage import StorageBackend, StoragePolicy, resolve_storage
from scalable.metadata.subscriptions.subscriptions import get_incarnation
from scalable.metadata.topics import namespaces, quotas, topics
from scalable.metadata.topics import storage as metadata
from scalable.pulsar.client import import_pulsar
from scalable.pulsar.config import PulsarConfig
from scalable.services.audit import log as audit_log
from scalable.services.quotas import admission
from scalable.storage.pulsar import catalog
from scalable.storage.registry import get_storage


class StorageReport(NamedTuple):
    """The effective policy, and the size of the retained batches in each backend."""

    policy: StoragePolicy
    postgres_bytes: int
    pulsar_bytes: int


def get_policy(*, name: TopicName) -> StorageReport:
    """Raises TopicNotFound."""
    incarnation = get_incarnation(name)
    return _report(quotas.read(incarnation).storage, [incarnation])


def get_namespace_policy(*, tenant: str, namespace: str) -> StorageReport:
    """Raises NamespaceNotFound."""
    namespace_id = topics.namespace_id(tenant, namespace)
    return _report(resolve_namespace(tenant, namespace_id), quotas.topic_ids(namespace_id))


def resolve_namespace(tenant: str, namespace_id: int) -> StoragePolicy:
    return resolve_storage(
        tenant, namespace=metadata.read_namespace(namespace_id), server=settings.SCALABLE_STORAGE_BACKEND
    )


@transaction.atomic
def set_policy(*, name: TopicName, backend: StorageBackend | None) -> None:
    """None inherits. Raises TopicNotFound, InvalidParameter or PulsarNotConfigured."""
    incarnation = topics.lock(name).incarnation
    _validate(name.tenant, backend)
    _record("topic", name, metadata.read_topic(incarnation), backend)
    metadata.write_topic(incarnation, backend or "")


@transaction.atomic
def set_namespace_policy(*, tenant: str, namespace: str, backend: StorageBackend | None) -> None:
    """None inherits. Raises NamespaceNotFound, InvalidParameter or PulsarNotConfigured."""
    locked = namespaces.lock(tenant, namespace)
    _validate(tenant, backend)
    _record("namespace", locked, metadata.read_namespace(locked.namespace_id), backend)
    metadata.write_namespace(locked.namespace_id, backend or "")


def _validate(tenant: str, backend: StorageBackend | None) -> None:
    if backend == "pulsar":
        if tenant == SYSTEM_TENANT:
            raise InvalidParameter(
                parameter="backend", value=backend, problem="system topics stay in PostgreSQL"
            )
        PulsarConfig.from_settings()
        import_pulsar()


def _record(level: str, target: object, before: str, after: StorageBackend | None) -> None:
    audit_log.record(f"{level}.storage", target, before={"backend": before or None}, after={"backend": after})
    transaction.on_commit(admission.invalidate)


def _report(policy: StoragePolicy, incarnations: list[int]) -> StorageReport:
    total_bytes = sum(get_storage().topic_sizes(incarnations=incarnations).values())
    pulsar_bytes = catalog.stored_bytes(incarnations)
    return StorageReport(policy, max(0, total_bytes - pulsar_bytes), pulsar_bytes)
