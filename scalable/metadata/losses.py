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
    return ([LostRange(*each) for each in row.ranges], not row.is_acknowledged) if row else ([], False)


def write(incarnation: int, timeline: int, ranges: Sequence[LostRange]) -> None:
    MessageLoss.objects.update_or_create(
        topic_id=incarnation, timeline=timeline, defaults={"ranges": ranges, "is_acknowledged": False}
    )
    rows = MessageLoss.objects.filter(topic_id=incarnation)
    rows.filter(timeline__in=rows.order_by("-timeline").values("timeline")[MAX_LOSSES_PER_TOPIC:]).delete()


def read_unacknowledged(incarnation: int | None = None) -> dict[int, list[LostRange]]:
    """Return the ranges of one topic or of all by incarnation, the latest rollback first."""
    rows = MessageLoss.objects.filter(is_acknowledged=False).order_by("-timeline")
    found: dict[int, list[LostRange]] = defaultdict(list)
    for row in rows if incarnation is None else rows.filter(topic_id=incarnation):
        found[row.topic_id] += [LostRange(*each) for each in row.ranges]
    return dict(found)


def acknowledge(incarnation: int) -> None:
    MessageLoss.objects.filter(topic_id=incarnation).update(is_acknowledged=True)
