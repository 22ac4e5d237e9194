"""What is acknowledged while a skip is on its way stays acknowledged: skips go forward only."""

from collections.abc import Callable

import pytest

from scalable.domain.names import SegmentName
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.services import segment_admin
from scalable.services.subscriptions import seek
from scalable.services.subscriptions.backlog import Backlog, backlog_of
from scalable.services.subscriptions.positions import AtTime
from scalable.services.topics.lifecycle import TopicRecord
from scalable.storage.base import SegmentKey
from scalable.storage.registry import get_storage
from tests.integration.services.subscriptions.test_lifecycle import backlog, create
from tests.integration.services.subscriptions.test_seek import positions
from tests.support.topology import append, layout_of, make_topic

pytestmark = pytest.mark.django_db

TO_COME = AtTime(9_999_999_999_999)
STREAM, QUEUE = SubscriptionType.STREAM, SubscriptionType.QUEUE


def skip_segment(topic: TopicRecord) -> None:
    segment = layout_of(topic).segments[0]
    name = SegmentName(topic.name, segment.hash_range, segment.segment_id)
    segment_admin.skip_segment(name=name, subscription="s")


SKIPS: dict[str, Callable[[TopicRecord], object]] = {
    "all": lambda topic: seek.clear_backlog(name=topic.name, subscription="s"),
    "more than there are": lambda topic: seek.skip(name=topic.name, subscription="s", count=100),
    "as many as there are": lambda topic: seek.skip(name=topic.name, subscription="s", count=10),
    "some": lambda topic: seek.skip(name=topic.name, subscription="s", count=3),
    "to the latest": lambda topic: seek.seek(name=topic.name, subscription="s", start="latest"),
    "to a time to come": lambda topic: seek.seek(name=topic.name, subscription="s", start=TO_COME),
    "one segment": skip_segment,
}
KINDS = {"stream": (STREAM, False), "shared by key": (STREAM, True), "queue": (QUEUE, False)}


def acknowledge_all(topic: TopicRecord) -> None:
    """Acknowledge what there is, as consumers do."""
    storage, key = get_storage(), SegmentKey(topic.incarnation, 0)
    end_offset = storage.stats(key).end_offset
    for cursor in storage.cursors(key):
        storage.acknowledge(
            key, subscription=cursor.subscription, generation=cursor.generation, position=end_offset
        )


@pytest.mark.parametrize("kind", KINDS.values(), ids=KINDS)
@pytest.mark.parametrize("skip", SKIPS.values(), ids=SKIPS)
def test_no_acknowledgement_is_taken_back(
    monkeypatch: pytest.MonkeyPatch,
    skip: Callable[[TopicRecord], object],
    kind: tuple[SubscriptionType, bool],
) -> None:
    topic = make_topic(segments=1)
    create(topic, kind=kind[0], key_shared=kind[1])
    for number in range(10):
        append(topic, 0, f"before {number}")

    def read_then_overtaken(*arguments: object) -> Backlog:
        found = backlog_of(*arguments)  # type: ignore[arg-type]
        for number in range(5):
            append(topic, 0, f"meanwhile {number}")
        acknowledge_all(topic)
        return found

    monkeypatch.setattr(seek, "backlog_of", read_then_overtaken)
    skip(topic)
    assert {at for each in positions(topic).values() for at in each} == {15}
    assert backlog(topic) == {0: 0}


@pytest.mark.parametrize("kind", KINDS.values(), ids=KINDS)
@pytest.mark.parametrize(
    "skip", [SKIPS[each] for each in ("all", "to the latest", "to a time to come", "one segment")]
)
def test_what_comes_meanwhile_is_not_skipped(
    monkeypatch: pytest.MonkeyPatch,
    skip: Callable[[TopicRecord], object],
    kind: tuple[SubscriptionType, bool],
) -> None:
    topic = make_topic(segments=1)
    create(topic, kind=kind[0], key_shared=kind[1])
    append(topic, 0, "before")

    def read_then_more(*arguments: object) -> Backlog:
        found = backlog_of(*arguments)  # type: ignore[arg-type]
        append(topic, 0, "meanwhile")
        return found

    monkeypatch.setattr(seek, "backlog_of", read_then_more)
    skip(topic)
    monkeypatch.undo()
    assert backlog(topic) == {0: 1}
