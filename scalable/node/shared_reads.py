"""Let the readers at one offset of a segment wait for one query.

The key ranges of a divided segment belong to different sessions, but all need the same batches. The first
reader that misses the tail cache *announces* its read. The others `find` that read and add themselves to its
waiters, while their sessions serve other ranges. See docs/design/stream-reads.md.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import count

from scalable.node import fairness
from scalable.storage.types import ReadResult

Place = tuple[int, int]
"""A segment id and an offset."""

ticks = count()
"""A logical clock, which tells whether a read started after a reader learned of a change."""


@dataclass(slots=True)
class SharedRead:
    started_at: int
    page: ReadResult | None = None
    """Stays None if the read fails, is cancelled, or has no room for this page."""
    waiters: list[Callable[["SharedRead"], None]] = field(default_factory=list)


# Only one caller's reads are shared, so that nobody waits in another caller's queue.
_running: dict[tuple[fairness.Caller, int, Place], SharedRead] = {}


def find(incarnation: int, place: Place) -> SharedRead | None:
    return _running.get((fairness.current(), incarnation, place))


@contextmanager
def announce(incarnation: int, places: Iterable[Place]) -> Iterator[dict[Place, SharedRead]]:
    """Offer reads of places that have none running. Call their waiters however the block ends."""
    caller = fairness.current()
    reads = {place: SharedRead(started_at=next(ticks)) for place in places}
    for place, read in reads.items():
        _running[caller, incarnation, place] = read

    try:
        yield reads
    finally:
        for place in reads:
            del _running[caller, incarnation, place]
        for read in reads.values():
            for waiter in read.waiters:
                waiter(read)
