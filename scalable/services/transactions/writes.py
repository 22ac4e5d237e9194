"""Let readers continue after a transaction that wrote messages has ended."""

from scalable import events
from scalable.storage.transactions import TransactionEnd


def after_end(end: TransactionEnd) -> None:
    """Notify the readers of the written segments. The outcome is already durable."""
    for incarnation, segment_ids in end.segments.items():
        events.publish(events.StableOffsetsAdvanced(incarnation, tuple(segment_ids)))
