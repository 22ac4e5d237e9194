"""The clients and the cache that a process's uploads and downloads share."""

import logging
from collections import deque
from typing import Any

from django.conf import settings

from scalable.domain.errors import PulsarUnavailable, ScalableError
from scalable.pulsar.admin import PulsarAdmin
from scalable.pulsar.client import create_client, import_pulsar
from scalable.pulsar.config import PulsarConfig
from scalable.storage.pulsar.cache import EntryCache
from scalable.storage.pulsar.namespace import StorageNamespace

logger = logging.getLogger(__name__)


class Cluster:
    """Connects on first use. Raises PulsarNotConfigured."""

    def __init__(self) -> None:
        config = PulsarConfig.from_settings()
        self.timeout_seconds: int = settings.SCALABLE_PULSAR_TIMEOUT_SECONDS
        self.library = import_pulsar()
        self._admin = PulsarAdmin(config, timeout_seconds=self.timeout_seconds)
        self.client = create_client(config, timeout_seconds=self.timeout_seconds)
        self.namespace = StorageNamespace(self._admin, settings.SCALABLE_PULSAR_NAMESPACE)
        self.cache = EntryCache(settings.SCALABLE_PULSAR_CACHE_BYTES)
        self._retired: deque[Any] = deque()

    def retire(self, handle: Any) -> None:
        """Close a producer or reader later, because closing waits for the broker."""
        self._retired.append(handle)

    def close_retired(self) -> None:
        while self._retired:
            try:
                self._retired.popleft().close()
            except self.library.PulsarException as error:
                logger.debug("Could not close a Pulsar handle: %s", error)

    def close(self) -> None:
        self.retire(self.client)
        self.close_retired()
        self._admin.close()


def describe(error: Exception) -> str:
    """Return a failure as the `problem` of PulsarUnavailable."""
    if isinstance(error, PulsarUnavailable):
        return error.problem
    # The message of any other error could reveal internal addresses to a client.
    return error.reason.rstrip(".") if isinstance(error, ScalableError) else type(error).__name__
