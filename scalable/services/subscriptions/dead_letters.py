"""Find the dead letters that nobody has handled. They are a backlog, which retention does not delete.

A dead letter is *handled* once any consumer has acknowledged it, or once it was redriven or discarded.
Redrives and discards acknowledge with subscriptions of their own, so cursors record all three.
"""

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress

from scalable.domain.errors import SegmentStoreMissing
from scalable.domain.ranges import Ranges, count_offsets, intersect_ranges, merge_ranges
from scalable.metadata import dead_letters
from scalable.metadata.dead_letters import Handlers
from scalable.services.subscriptions.backlog import index_backlogs
from scalable.services.subscriptions.counting import Unacknowledged
from scalable.storage.registry import get_storage
from scalable.storage.types import CursorBacklog, SegmentStats

Unhandled = Mapping[int, Ranges]
"""The offsets of a topic's unhandled dead letters, by segment id. Segments without any are left out."""


def find_unhandled(
    incarnation: int,
    handlers: Handlers,
    cursors: Mapping[tuple[int, str], Sequence[CursorBacklog]],
    stores: Mapping[int, SegmentStats],
) -> Unhandled:
    """Return the stable offsets in `stores` that no handler has acknowledged. In doubt, none has."""
    unhandled = {}
    for segment_id, store in stores.items():
        if store.first_offset >= store.stable_offset:
            continue

        offsets: Ranges = ((store.first_offset, store.stable_offset),)
        for name, starts in handlers.items():
            own_cursors = cursors.get((segment_id, name))
            if not (offsets and own_cursors):
                continue

            with suppress(SegmentStoreMissing):
                unacknowledged = Unacknowledged(incarnation, own_cursors).read_visible()
                # The cursors may have been read before the store, and know nothing of newer dead letters.
                unseen = (0, starts.get(segment_id, 0)), (own_cursors[0].stable_offset, store.stable_offset)
                waiting = [*unacknowledged, *((first, end) for first, end in unseen if first < end)]
                offsets = intersect_ranges(offsets, merge_ranges(waiting))

        if offsets:
            unhandled[segment_id] = offsets
    return unhandled


def read_unhandled(incarnation: int, handlers: Handlers) -> Unhandled:
    cursors = index_backlogs(get_storage().backlogs(incarnation=incarnation))
    return find_unhandled(
        incarnation, handlers, cursors, get_storage().segment_stats(incarnation=incarnation)
    )


def count_unhandled(unhandled: Unhandled) -> int:
    return sum(map(count_offsets, unhandled.values()))


def estimate_bytes(unhandled: Unhandled, stores: Mapping[int, SegmentStats]) -> int:
    """Return the size of dead letters, taking all messages of a segment to be equally large."""
    size_bytes = 0
    for segment_id, offsets in unhandled.items():
        store = stores[segment_id]
        size_bytes += store.bytes_stored * count_offsets(offsets) // (store.end_offset - store.first_offset)
    return size_bytes


def measure_unhandled(incarnations: Collection[int]) -> dict[int, int]:
    """Return the bytes of the unhandled dead letters in each dead-letter topic among these."""
    handlers = dead_letters.read_handlers(incarnations)
    if not handlers:
        return {}

    cursors = get_storage().backlogs_by_topic(incarnations=list(handlers), with_drained=True)
    sizes = {}
    for incarnation, stores in get_storage().segment_stats_by_topic(incarnations=list(handlers)).items():
        indexed = index_backlogs(cursors[incarnation])
        unhandled = find_unhandled(incarnation, handlers[incarnation], indexed, stores)
        sizes[incarnation] = estimate_bytes(unhandled, stores)
    return sizes
