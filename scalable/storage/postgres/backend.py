"""The PostgreSQL storage backend."""

from scalable.storage.postgres.cursors import PostgresCursorStore
from scalable.storage.postgres.holds import PostgresHoldStore
from scalable.storage.postgres.lifecycle import PostgresSegmentLifecycle
from scalable.storage.postgres.log import PostgresSegmentLog
from scalable.storage.postgres.producers import PostgresProducerStore
from scalable.storage.postgres.queue import PostgresQueueDispatch
from scalable.storage.postgres.replication import PostgresProgressStore
from scalable.storage.postgres.stats import PostgresStorageStats
from scalable.storage.postgres.transaction_catalog import PostgresTransactionCatalog
from scalable.storage.postgres.transactions import PostgresTransactionStore


class PostgresStorage(
    PostgresProducerStore,
    PostgresSegmentLifecycle,
    PostgresSegmentLog,
    PostgresCursorStore,
    PostgresQueueDispatch,
    PostgresStorageStats,
    PostgresTransactionStore,
    PostgresTransactionCatalog,
    PostgresHoldStore,
    PostgresProgressStore,
):
    """A `SegmentStorage` in the default Django database. It is stateless and thread-safe."""
