"""An interrupted seek or skip rolls back and leaves the consumers able to continue."""

from collections.abc import Callable
from unittest.mock import patch

import pytest

from scalable.domain.errors import GenerationSuperseded, PositionInvalid
from scalable.domain.operations import OperationKind
from scalable.services import audit
from scalable.services.subscriptions import seek as seeking
from scalable.services.subscriptions.cursors import AtPositions, Start
from scalable.services.topics.lifecycle import TopicRecord
from scalable.storage.registry import get_storage
from tests.support.services.consumer_group import Group
from tests.support.services.interruptions import Crash
from tests.support.services.subscriptions import backlog, divide
from tests.support.topology import append_everywhere, drive, make_topic, read_layout, request

pytestmark = pytest.mark.django_db

MOVES: dict[str, Callable[[TopicRecord], object]] = {
    "earliest": lambda topic: seek(topic, "earliest"),
    "positions": lambda topic: seek(topic, AtPositions({0: 1, 1: 0, 2: 1})),
    "clear": lambda topic: seeking.clear_backlog(name=topic.name, subscription="s"),
}


def seek(topic: TopicRecord, start: Start) -> object:
    return seeking.seek(name=topic.name, subscription="s", start=start)


def read_group(name: str, *, divided: bool) -> Group:
    """Create a group that has drained a parent and part of both children."""
    topic = make_topic(name, segments=1)
    group = Group(topic, exclusive=not divided)
    group.join("a", "b")
    append_everywhere(topic, "early")
    append_everywhere(topic, "then")
    drive(request(OperationKind.SPLIT, topic))
    divide(topic)
    append_everywhere(topic, "late")
    append_everywhere(topic, "later")
    drain(group)
    append_everywhere(topic, "last")
    return group


def drain(group: Group) -> None:
    """Acknowledge every message, checking that ancestors are assigned first."""
    layout = read_layout(group.topic)
    done: set[int] = set()
    while found := {key for key in group.range_owners() if key.segment_id not in done}:
        for key in found:
            assert all(not backlog(group.topic)[parent] for parent in layout.ancestors(key.segment_id))
        for key in found:
            group.drain(key.segment_id, hashes=key.hashes)
            done.add(key.segment_id)
        for consumer in ("a", "b"):
            group.release_all(consumer)


def state(group: Group) -> list[object]:
    segments = [(group.generation(key), get_storage().cursors(group.key(key))) for key in (0, 1, 2)]
    return [group.range_owners(), segments]


@pytest.mark.sweep
@pytest.mark.parametrize("divided", [False, True])
@pytest.mark.parametrize("move", MOVES)
def test_crash_before_commit_changes_nothing(move: str, divided: bool) -> None:
    group = read_group("interrupted", divided=divided)
    before = state(group)
    with patch.object(audit, "record", side_effect=Crash), pytest.raises(Crash):
        MOVES[move](group.topic)
    assert state(group) == before
    drain(group)
    assert sum(backlog(group.topic).values()) == 0


def test_rejected_seek_changes_nothing() -> None:
    group = read_group("rejected", divided=False)
    before = state(group)
    with pytest.raises(PositionInvalid):
        seek(group.topic, AtPositions({0: 99}))
    assert state(group) == before


@pytest.mark.parametrize("divided", [False, True])
def test_stale_ack_does_not_undo_seek(divided: bool) -> None:
    group = read_group("stale", divided=divided)
    generations = {key: group.generation(key.segment_id, key.hashes) for key in group.range_owners()}
    seek(group.topic, "earliest")
    before = state(group)
    for key, generation in generations.items():
        with pytest.raises(GenerationSuperseded):
            group.acknowledge(key.segment_id, 3, hashes=key.hashes, generation=generation)
    assert state(group) == before
    assert backlog(group.topic) == {0: 2, 1: 3, 2: 3}
