"""Reject clients and checkpoints that refer to data lost in a rollback of the database."""

from collections.abc import Callable, Mapping
from typing import TypeVar

from django.db import OperationalError, connection

from scalable.domain.errors import DatabaseRolledBack, TopicDeleted
from scalable.domain.names import TopicName
from scalable.domain.timelines import Counters, find_loss, offset_counters
from scalable.metadata import timelines as timeline_metadata
from scalable.metadata.subscriptions import get_incarnation

T = TypeVar("T")


def verify_counters(*, name: TopicName, timeline: int, incarnation: int, counters: Counters) -> None:
    """Check that the database still has everything that a client saw of a topic on a timeline.

    Raises DatabaseRolledBack, TopicDeleted or TopicNotFound.
    """
    end = timeline_metadata.read_end(timeline, incarnation)
    if end is None:
        raise DatabaseRolledBack(topic=str(name), problem=f"timeline {timeline} is unknown")
    if get_incarnation(name) != incarnation:
        raise TopicDeleted(topic=str(name))

    if not end.recorded:
        return
    if not end.kept:
        raise DatabaseRolledBack(topic=str(name), problem="the topic was lost and has been recreated")
    if problem := find_loss(counters, kept=end.kept, current=end.current):
        raise DatabaseRolledBack(topic=str(name), problem=problem)


def verify_positions(
    *, name: TopicName, timeline: int, incarnation: int, positions: Mapping[int, int]
) -> None:
    """Like `verify_counters`, for the offsets of a checkpoint. A `timeline` of 0 skips the check."""
    if timeline:
        verify_counters(
            name=name, timeline=timeline, incarnation=incarnation, counters=offset_counters(positions)
        )


def run_on_timeline(timeline: int, work: Callable[[], T]) -> T:
    """Run `work`, or raise OperationalError if the database is on another timeline before or after it."""
    _require_timeline(timeline)
    result = work()
    _require_timeline(timeline)
    return result


def _require_timeline(timeline: int) -> None:
    current = timeline_metadata.current_timeline()
    if current != timeline:
        # An older timeline may be that of a former primary. On a newer one, it is the caller that is behind.
        if current < timeline:
            connection.errors_occurred = True
        raise OperationalError(f"The database is no longer on timeline {timeline}.")
