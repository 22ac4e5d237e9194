"""The PostgreSQL storage backend."""

from scalable.storage.postgres.cursors import PostgresCursorStore
from scalable.storage.postgres.lifecycle import PostgresSegmentLifecycle
from scalable.storage.postgres.log import PostgresSegmentLog
from scalable.storage.postgres.producers import PostgresProducerStore
from scalable.storage.postgres.queue import PostgresQueueDispatch
from scalable.storage.postgres.stats import PostgresStorageStats


class PostgresStorage(
    PostgresProducerStore,
    PostgresSegmentLifecycle,
    PostgresSegmentLog,
    PostgresCursorStore,
    PostgresQueueDispatch,
    PostgresStorageStats,
):
    """A `SegmentStorage` in the default Django database. It is stateless and thread-safe."""
