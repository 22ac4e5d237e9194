"""Request and response types for storage policies."""

from typing import Any

from msgspec import to_builtins

from scalable.api.core.parsing import Body
from scalable.domain.storage import StorageBackend, StorageSource
from scalable.pulsar.client import is_configured
from scalable.services.storage import StorageReport


class StorageBackendBody(Body):
    """The backend for new batches. Stored batches stay where they are."""

    backend: StorageBackend


class StoragePolicyBody(Body):
    """The backend for new batches, the level that selects it, and the retained bytes in each backend."""

    backend: StorageBackend
    source: StorageSource
    pulsar_configured: bool
    postgres_bytes: int
    pulsar_bytes: int


def serialize_report(report: StorageReport) -> Any:
    return to_builtins(
        StoragePolicyBody(
            backend=report.policy.backend,
            source=report.policy.source,
            pulsar_configured=is_configured(),
            postgres_bytes=report.postgres_bytes,
            pulsar_bytes=report.pulsar_bytes,
        )
    )
