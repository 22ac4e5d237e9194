"""Choose where topics store their payloads, and maintain the storage in Pulsar."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

from django.conf import settings
from django.db import transaction

from scalable.domain.access import SYSTEM_TENANT
from scalable.domain.errors import InvalidParameter, ScalableError
from scalable.domain.names import SettingScope
from scalable.domain.storage import StorageBackend, StoragePolicy, resolve_storage
from scalable.metadata import quotas as quota_metadata
from scalable.metadata.configuration import overrides
from scalable.pulsar.admin import PulsarAdmin
from scalable.pulsar.client import PulsarConfig, import_pulsar, is_configured
from scalable.services import audit, quotas
from scalable.storage.postgres import disk
from scalable.storage.pulsar import catalog
from scalable.storage.pulsar.namespace import StorageNamespace
from scalable.storage.pulsar.payloads import find_recent_problem
from scalable.storage.pulsar.sweep import sweep
from scalable.storage.registry import get_storage
from scalable.utils.threads import release_before_waiting

# Read and change storage policies. A change affects only new batches.


class StorageReport(NamedTuple):
    """The effective policy, and the size of the retained batches in each backend."""

    policy: StoragePolicy
    postgres_bytes: int
    pulsar_bytes: int


def get_policy(*, scope: SettingScope) -> StorageReport:
    """Raises TopicNotFound or NamespaceNotFound."""
    stored = overrides.read(scope, "storage_backend")
    incarnations = [stored.key] if stored.level == "topic" else quota_metadata.topic_ids(stored.key)
    total_bytes = sum(get_storage().topic_sizes(incarnations=incarnations).values())
    pulsar_bytes = catalog.stored_bytes(incarnations)
    return StorageReport(_resolve(scope, stored), max(0, total_bytes - pulsar_bytes), pulsar_bytes)


def resolve_policy(scope: SettingScope) -> StoragePolicy:
    """Raises TopicNotFound or NamespaceNotFound."""
    return _resolve(scope, overrides.read(scope, "storage_backend"))


@transaction.atomic
def set_policy(*, scope: SettingScope, backend: StorageBackend | None) -> None:
    """None inherits. Raises TopicNotFound, NamespaceNotFound, InvalidParameter or PulsarNotConfigured."""
    stored = overrides.lock(scope, "storage_backend")
    validate_backend(scope.tenant, backend)
    audit.record(
        f"{stored.level}.storage", scope, before={"backend": stored.own or None}, after={"backend": backend}
    )
    overrides.write(stored, backend or "")
    transaction.on_commit(quotas.invalidate_credits)


def _resolve(scope: SettingScope, stored: overrides.Overrides) -> StoragePolicy:
    return resolve_storage(
        scope.tenant,
        topic=stored.topic or "",
        namespace=stored.namespace,
        server=settings.SCALABLE_STORAGE_BACKEND,
    )


def validate_backend(tenant: str, backend: StorageBackend | None) -> None:
    if backend == "pulsar":
        if tenant == SYSTEM_TENANT:
            raise InvalidParameter(
                parameter="backend", value=backend, problem="system topics stay in PostgreSQL"
            )
        PulsarConfig.from_settings()
        import_pulsar()


# Check and maintain the Pulsar namespace that stores payloads

HEALTH_TIMEOUT_SECONDS = 3.0
SWEEP_STEP_SECONDS = 5.0


def is_pulsar_used() -> bool:
    """Return whether a policy selects Pulsar, or Pulsar still has topics of segments."""
    return (
        settings.SCALABLE_STORAGE_BACKEND == "pulsar"
        or catalog.has_topics()
        or (is_configured() and overrides.is_backend_selected("pulsar"))
    )


def find_pulsar_problem() -> str | None:
    """Return a sentence that says why this process cannot use Pulsar safely, or None."""
    release_before_waiting()

    try:
        import_pulsar()
        with PulsarAdmin(PulsarConfig.from_settings(), timeout_seconds=HEALTH_TIMEOUT_SECONDS) as admin:
            unsafe = StorageNamespace(admin, settings.SCALABLE_PULSAR_NAMESPACE).find_unsafe_policies()
    except ScalableError as error:
        return error.reason

    # The admin API also responds while the bookies or the binary protocol fail.
    if problem := find_recent_problem():
        return f"Apache Pulsar is unavailable: {problem}."
    if unsafe:
        fields = ", ".join(policy.field for policy in unsafe)
        return f"Pulsar namespace {settings.SCALABLE_PULSAR_NAMESPACE} has unsafe policies: {fields}."
    return None


@contextmanager
def open_namespace() -> Iterator[StorageNamespace]:
    """Raises PulsarNotConfigured."""
    config = PulsarConfig.from_settings()
    with PulsarAdmin(config, timeout_seconds=settings.SCALABLE_PULSAR_TIMEOUT_SECONDS) as admin:
        yield StorageNamespace(admin, settings.SCALABLE_PULSAR_NAMESPACE)


def sweep_storage() -> None:
    """Restore the policies, look for losses and free what no backup needs. Raises Pulsar's errors."""
    if not is_pulsar_used():
        return

    release_before_waiting()
    with open_namespace() as namespace:
        namespace.prepare()
        sweep(
            namespace,
            window_seconds=settings.SCALABLE_PULSAR_BACKUP_WINDOW_SECONDS,
            step_seconds=SWEEP_STEP_SECONDS,
            move_kept=not disk.is_tight(),
        )
