"""Skips that race with appends and acknowledgements."""

from collections.abc import Callable

import pytest

from scalable.domain.names import SegmentName
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.services import segments
from scalable.services.subscriptions import seek
from scalable.services.subscriptions.backlog import Backlog, read_backlog
from scalable.services.subscriptions.cursors import AtTime
from scalable.services.topics.lifecycle import TopicRecord
from scalable.storage.registry import get_storage
from scalable.storage.types import SegmentKey
from tests.support.services.subscriptions import backlog, create, positions
from tests.support.topology import append, make_topic, read_layout

pytestmark = pytest.mark.django_db

FUTURE = AtTime(9_999_999_999_999)
STREAM, QUEUE = SubscriptionType.STREAM, SubscriptionType.QUEUE


def skip_segment(topic: TopicRecord) -> None:
    segment = read_layout(topic).segments[0]
    name = SegmentName(topic.name, segment.hash_range, segment.segment_id)
    segments.skip_segment(name=name, subscription="s")


SKIPS: dict[str, Callable[[TopicRecord], object]] = {
    "all": lambda topic: seek.clear_backlog(name=topic.name, subscription="s"),
    "more than there are": lambda topic: seek.skip(name=topic.name, subscription="s", count=100),
    "as many as there are": lambda topic: seek.skip(name=topic.name, subscription="s", count=10),
    "some": lambda topic: seek.skip(name=topic.name, subscription="s", count=3),
    "to the latest": lambda topic: seek.seek(name=topic.name, subscription="s", start="latest"),
    "to a future time": lambda topic: seek.seek(name=topic.name, subscription="s", start=FUTURE),
    "one segment": skip_segment,
}
KINDS = {"stream": (STREAM, False), "shared by key": (STREAM, True), "queue": (QUEUE, False)}


def acknowledge_all(topic: TopicRecord) -> None:
    storage, key = get_storage(), SegmentKey(topic.incarnation, 0)
    end_offset = storage.stats(key).end_offset
    for cursor in storage.cursors(key):
        storage.acknowledge(
            key,
            subscription=cursor.subscription,
            hashes=cursor.hashes,
            generation=cursor.generation,
            position=end_offset,
        )


@pytest.mark.sweep
@pytest.mark.parametrize("kind", KINDS.values(), ids=KINDS)
@pytest.mark.parametrize("skip", SKIPS.values(), ids=SKIPS)
def test_skip_preserves_concurrent_acks(
    monkeypatch: pytest.MonkeyPatch,
    skip: Callable[[TopicRecord], object],
    kind: tuple[SubscriptionType, bool],
) -> None:
    topic = make_topic(segments=1)
    create(topic, kind=kind[0], divided=kind[1])
    for number in range(10):
        append(topic, 0, f"before {number}")

    def read_then_overtaken(*arguments: object) -> Backlog:
        found = read_backlog(*arguments)  # type: ignore[arg-type]
        for number in range(5):
            append(topic, 0, f"meanwhile {number}")
        acknowledge_all(topic)
        return found

    monkeypatch.setattr(seek, "read_backlog", read_then_overtaken)
    skip(topic)
    assert {at for record in positions(topic).values() for at in record} == {15}
    assert backlog(topic) == {0: 0}


@pytest.mark.parametrize("kind", KINDS.values(), ids=KINDS)
@pytest.mark.parametrize(
    "skip", [SKIPS[record] for record in ("all", "to the latest", "to a future time", "one segment")]
)
def test_skip_preserves_concurrent_appends(
    monkeypatch: pytest.MonkeyPatch,
    skip: Callable[[TopicRecord], object],
    kind: tuple[SubscriptionType, bool],
) -> None:
    topic = make_topic(segments=1)
    create(topic, kind=kind[0], divided=kind[1])
    append(topic, 0, "before")

    def read_then_more(*arguments: object) -> Backlog:
        found = read_backlog(*arguments)  # type: ignore[arg-type]
        append(topic, 0, "meanwhile")
        return found

    monkeypatch.setattr(seek, "read_backlog", read_then_more)
    skip(topic)
    monkeypatch.undo()
    assert backlog(topic) == {0: 1}
