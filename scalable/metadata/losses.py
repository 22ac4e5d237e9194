"""Queries for the messages that rollbacks of the database have lost. Writers hold the topic's lock."""

from collections import defaultdict
from collections.abc import Sequence

from scalable.domain.timelines import LostRange
from scalable.models import MessageLoss

MAX_LOSSES_PER_TOPIC = 50
"""As many as there are timelines with recorded ends."""


def read(incarnation: int, timeline: int) -> tuple[list[LostRange], bool]:
    """Return the known ranges, and whether they await an acknowledgement."""
    row = MessageLoss.objects.filter(topic_id=incarnation, timeline=timeline).first()
    if row is None:
        return [], False
    return [LostRange(*values) for values in row.ranges], not row.is_acknowledged


def write(incarnation: int, timeline: int, ranges: Sequence[LostRange]) -> None:
    MessageLoss.objects.update_or_create(
        topic_id=incarnation, timeline=timeline, defaults={"ranges": ranges, "is_acknowledged": False}
    )

    rows = MessageLoss.objects.filter(topic_id=incarnation)
    excess_timelines = rows.order_by("-timeline").values("timeline")[MAX_LOSSES_PER_TOPIC:]
    rows.filter(timeline__in=excess_timelines).delete()


def read_unacknowledged(incarnation: int | None = None) -> dict[int, list[LostRange]]:
    """Return the ranges of one topic or of all by incarnation, the latest rollback first."""
    rows = MessageLoss.objects.filter(is_acknowledged=False).order_by("-timeline")
    if incarnation is not None:
        rows = rows.filter(topic_id=incarnation)

    ranges_by_topic: dict[int, list[LostRange]] = defaultdict(list)
    for row in rows:
        ranges_by_topic[row.topic_id] += [LostRange(*values) for values in row.ranges]
    return dict(ranges_by_topic)


def acknowledge(incarnation: int) -> None:
    MessageLoss.objects.filter(topic_id=incarnation).update(is_acknowledged=True)
