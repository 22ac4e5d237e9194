"""Undo a reset or clearing, and say in a seek's preview what retention has deleted or will delete."""

import time
from typing import Any

import pytest
from django.db import connection

from scalable.metadata.topics import TopicRecord
from scalable.models import Subscription, Topic
from scalable.services import retention
from scalable.storage.registry import get_storage
from scalable.storage.types import SegmentKey
from tests.support.rest.client import NAMESPACE, Rest
from tests.support.services.aged_topics import FOREVER, acknowledge, age, set_retention, split, subscribe
from tests.support.services.quotas import BATCH_BYTES, KINDS, NAMESPACE_QUOTA, limit, send, sweep
from tests.support.services.subscriptions import backlog
from tests.support.topology import make_topic, read_all

pytestmark = pytest.mark.django_db(transaction=True)

SUBSCRIPTION = f"{NAMESPACE}/orders/subscriptions/s"
QUOTA = f"{NAMESPACE}/orders/quota"
UNAVAILABLE = (409, "undo_unavailable")
HOUR = 3_600


@pytest.fixture
def topic(rest: Rest) -> TopicRecord:
    created = make_topic("orders", segments=1)
    set_retention(created, HOUR)
    send(created, *range(10))
    return created


def move(action: str) -> None:
    assert Rest().call("POST", f"{SUBSCRIPTION}/{action}").status_code == 204


def preview(action: str, query: str = "") -> Any:
    return Rest().call("POST", f"{SUBSCRIPTION}/{action}?preview=true{query}").json()


def undo() -> tuple[int, int]:
    """Undo as previewed, and return the numbers of repeated and of removed messages."""
    effect = preview("undo")
    move(f"undo?movedAtMs={effect['move']['movedAtMs']}")
    assert Rest().json(SUBSCRIPTION)["msgBacklog"] == effect["backlogAfter"]
    return effect["repeatedMessages"], effect["removedMessages"]


def pass_two_hours() -> None:
    with connection.cursor() as cursor:
        cursor.execute("UPDATE segment_batch SET appended_at = appended_at - interval '2 h'")


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("kind", ["stream", "divided", "queue"])
def test_cleared_backlog_comes_back_across_splits(rest: Rest, topic: TopicRecord, kind: str) -> None:
    split(topic, 0)
    subscribe(topic, **KINDS[kind])
    send(topic, *range(10, 15), segment_id=1)
    acknowledge(topic, 10)
    acknowledge(topic, 2, segment_id=1)
    assert rest.error("POST", f"{SUBSCRIPTION}/undo") == UNAVAILABLE

    move("skip-all")
    move("skip-all")
    assert rest.json(SUBSCRIPTION)["lastMove"]["kind"] == "clear_backlog"
    assert preview("undo")["warnings"] == []
    split(topic, 1)
    send(topic, 15, 16, 17, segment_id=3)
    acknowledge(topic, 1, segment_id=3)

    assert undo() == (1, 0)
    assert backlog(topic) == {0: 0, 1: 3, 2: 0, 3: 3, 4: 0}
    assert rest.error("POST", f"{SUBSCRIPTION}/undo") == UNAVAILABLE


@pytest.mark.parametrize("action", ["skip-all", "seek?timestamp=0", "skip?count=2"])
def test_undo_repeats_the_jobs_behind_an_unfinished_one(topic: TopicRecord, action: str) -> None:
    subscribe(topic, **KINDS["queue"])
    key = SegmentKey(topic.incarnation, 0)
    get_storage().acknowledge_ranges(key, subscription="s", generation=None, ranges=[(0, 2), (3, 7)])

    move(action)
    assert undo() == (4, 0)
    assert backlog(topic) == {0: 8}


@pytest.mark.nightly
@pytest.mark.parametrize("kind", ["stream", "divided", "queue"])
@pytest.mark.parametrize("skip", ["skip?count=1", "skip?segmentId=0&offset=2"])
def test_single_skip_is_undone_before_the_larger_move(
    rest: Rest, topic: TopicRecord, kind: str, skip: str
) -> None:
    subscribe(topic, **KINDS[kind])
    move("skip?count=2")
    move(skip)

    move("undo")
    assert backlog(topic) == {0: 8}
    assert rest.error("POST", f"{SUBSCRIPTION}/undo") == UNAVAILABLE

    move("skip?count=1")
    move("skip?count=1")
    assert (undo(), backlog(topic)) == ((0, 0), {0: 7})
    assert (undo(), backlog(topic)) == ((1, 0), {0: 10})
    assert rest.json(SUBSCRIPTION)["lastMove"] is None


def test_seek_to_a_future_time_drops_nothing(rest: Rest, topic: TopicRecord) -> None:
    subscribe(topic)
    now_ms = int(time.time() * 1000)

    tomorrow = f"{SUBSCRIPTION}/seek?timestamp={now_ms + 24 * HOUR * 1000}"
    assert rest.error("POST", tomorrow) == (400, "invalid_parameter")
    assert backlog(topic) == {0: 10}

    move(f"seek?timestamp={now_ms + 30_000}")  # The caller's clock is a little ahead.
    assert backlog(topic) == {0: 0}


def test_only_the_previewed_move_is_undone(rest: Rest, topic: TopicRecord) -> None:
    subscribe(topic)
    acknowledge(topic, 6)
    move("seek?timestamp=0")
    assert rest.error("POST", f"{SUBSCRIPTION}/undo?movedAtMs=1") == UNAVAILABLE

    Subscription.objects.update(replicated=True)
    effect = preview("undo")
    assert (effect["harmful"], effect["skippedMessages"]) == (True, 6)
    assert "skips 6 of the waiting messages" in effect["warnings"][0]
    assert "Peers keep the skipped messages" in effect["warnings"][1]
    assert undo() == (0, 0)
    assert rest.json(SUBSCRIPTION)["skippedMessages"] == 6
    assert backlog(topic) == {0: 4}


@pytest.mark.nightly
@pytest.mark.parametrize("kind", ["stream", "queue"])
def test_clearing_says_what_retention_then_deletes(topic: TopicRecord, kind: str) -> None:
    subscribe(topic, **KINDS[kind])
    subscribe(topic, "other")
    split(topic, 0)
    send(topic, 10, 11, segment_id=1)
    pass_two_hours()
    age(topic, seconds=2 * HOUR)
    send(topic, 12, 13, 14, segment_id=1)
    acknowledge(topic, 4)
    assert preview("skip-all")["warnings"] == []

    acknowledge(topic, 10, cursor="other")
    acknowledge(topic, 5, cursor="other", segment_id=1)
    assert preview("skip-all")["expiringMessages"] == 8
    move("skip-all")
    retention.sweep_topic(incarnation=topic.incarnation)

    assert undo() == (0, 8)
    assert backlog(topic) == {1: 3, 2: 0}


@pytest.mark.parametrize("is_pruned", [False, True])
def test_rewind_warns_only_if_requested_messages_are_gone(topic: TopicRecord, is_pruned: bool) -> None:
    def rewind(hours: float) -> Any:
        return preview("seek", f"&timestamp={int(time.time() - hours * HOUR) * 1000}")

    subscribe(topic)
    acknowledge(topic, 10)
    pass_two_hours()
    assert rewind(3)["warnings"] == []

    if is_pruned:
        split(topic, 0)
        age(topic, seconds=HOUR)
        retention.prune_topic(incarnation=topic.incarnation)
    else:
        retention.trim_topic(incarnation=topic.incarnation)
    assert read_all(topic) == []

    assert "cannot be replayed" in rewind(3)["warnings"][0]
    assert rewind(1.5)["removedUntilMs"] is None

    Topic.objects.update(deleted_until=None)  # Version 0.5 has deleted the messages.
    assert rewind(3)["removedUntilMs"]
    assert rewind(0.5)["removedUntilMs"] is None


@pytest.mark.nightly
@pytest.mark.parametrize("action", ["undo", "seek"])
@pytest.mark.parametrize("kind", ["stream", "divided", "queue"])
def test_replay_warns_if_it_fills_a_quota(topic: TopicRecord, kind: str, action: str) -> None:
    def list_warnings() -> Any:
        effect = preview(action, "&timestamp=0" if action == "seek" else "")
        assert effect["harmful"] == bool(effect["warnings"])
        return effect["warnings"]

    subscribe(topic, **KINDS[kind])
    set_retention(topic, FOREVER)
    move("skip-all")
    limit(QUOTA, backlogBytes=20 * BATCH_BYTES)
    assert list_warnings() == []

    limit(QUOTA, backlogBytes=5 * BATCH_BYTES)
    assert "rejects producers" in list_warnings()[0]
    limit(QUOTA, action="drop_oldest")
    assert "the oldest messages are deleted" in list_warnings()[0]

    sweep()
    assert len(read_all(topic)) == 10
    move("seek?timestamp=0")
    sweep()
    assert len(read_all(topic)) < 10


@pytest.mark.parametrize("field", ["storageBytes", "totalStorageBytes"])
def test_clearing_warns_if_a_full_quota_then_deletes_the_messages(topic: TopicRecord, field: str) -> None:
    path = QUOTA if field == "storageBytes" else NAMESPACE_QUOTA
    subscribe(topic)
    subscribe(topic, "other")
    limit(path, **{field: 10 * BATCH_BYTES})
    assert not preview("skip-all")["harmful"]

    acknowledge(topic, 10, cursor="other")
    limit(path, **{field: 20 * BATCH_BYTES})
    assert not preview("skip-all")["harmful"]

    limit(path, **{field: 10 * BATCH_BYTES})
    effect = preview("skip-all")
    assert effect["harmful"]
    assert "storage quota is full" in effect["warnings"][0]
    move("skip-all")
    sweep()
    assert len(read_all(topic)) < 10
