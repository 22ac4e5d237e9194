"""Check and maintain the Pulsar namespace that stores payloads."""

from django.conf import settings

from scalable.domain.errors import ScalableError
from scalable.metadata.topics import storage as policies
from scalable.pulsar.admin import PulsarAdmin
from scalable.pulsar.client import import_pulsar
from scalable.pulsar.config import PulsarConfig, is_configured
from scalable.storage.postgres import disk
from scalable.storage.pulsar import catalog
from scalable.storage.pulsar.namespace import StorageNamespace
from scalable.storage.pulsar.session import find_recent_problem
from scalable.storage.pulsar.sweep import sweep

HEALTH_TIMEOUT_SECONDS = 3.0
SWEEP_STEP_SECONDS = 5.0


def is_used() -> bool:
    """Return whether a policy selects Pulsar, or Pulsar still has topics of segments."""
    return (
        settings.SCALABLE_STORAGE_BACKEND == "pulsar"
        or catalog.has_topics()
        or (is_configured() and policies.is_selected("pulsar"))
    )


def find_problem() -> str | None:
    """Return a sentence that says why this process cannot use Pulsar safely, or None."""
    catalog.release_connection()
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


def sweep_storage() -> None:
    """Restore the namespace's policies, and free the space that no backup needs. Raises Pulsar's errors."""
    if not is_used():
        return
    catalog.release_connection()
    with PulsarAdmin(
        PulsarConfig.from_settings(), timeout_seconds=settings.SCALABLE_PULSAR_TIMEOUT_SECONDS
    ) as admin:
        namespace = StorageNamespace(admin, settings.SCALABLE_PULSAR_NAMESPACE)
        namespace.prepare()
        sweep(
            namespace,
            window_seconds=settings.SCALABLE_PULSAR_BACKUP_WINDOW_SECONDS,
            step_seconds=SWEEP_STEP_SECONDS,
            move_kept=not disk.is_tight(),
        )
