"""The segment storage, and the instance that a process uses."""

from scalable.storage.postgres.appends import Appends, ProducerStore
from scalable.storage.postgres.commit_order import CommitOrderLogs
from scalable.storage.postgres.cursors import CursorStore
from scalable.storage.postgres.lifecycle import SegmentLifecycle
from scalable.storage.postgres.log import SegmentLog
from scalable.storage.postgres.pending import PendingStore
from scalable.storage.postgres.poll import PolledVersions
from scalable.storage.postgres.queue import QueueDispatch
from scalable.storage.postgres.queue_jobs import QueueJobStore
from scalable.storage.postgres.replication import ProgressStore
from scalable.storage.postgres.stats import StorageStats
from scalable.storage.postgres.transactions import ReservationStore, TransactionCatalog, TransactionStore


class SegmentStorage(
    Appends,
    ProducerStore,
    SegmentLifecycle,
    SegmentLog,
    CommitOrderLogs,
    CursorStore,
    PendingStore,
    QueueDispatch,
    QueueJobStore,
    StorageStats,
    TransactionStore,
    ReservationStore,
    TransactionCatalog,
    ProgressStore,
    PolledVersions,
):
    """The stores of all segments, in the default Django database. It is stateless and thread-safe.

    A store holds one segment's messages and cursors. Every method joins the caller's database transaction,
    so storage and metadata changes commit together.

    Unless documented otherwise, a method that takes a `SegmentKey` raises SegmentStoreMissing if the store
    does not exist, and SubscriptionNotFound if it needs a cursor that does not exist. These errors leave the
    transaction usable.
    """


_storage = SegmentStorage()


def get_storage() -> SegmentStorage:
    return _storage
