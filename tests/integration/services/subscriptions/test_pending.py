"""The server's side of pending messages: fences, repeated requests, and what else moves a cursor."""

from contextlib import closing
from typing import Any

import pytest
from django.db import connection, connections

from scalable.db import prepared
from scalable.domain.errors import ConsumersIncompatible, PositionInvalid
from scalable.domain.keyspace import key_hash, segment_hash
from scalable.domain.subscriptions.pending import (
    Attempt,
    Holding,
    Record,
    identify_delayed,
)
from scalable.metadata import pending as metadata
from scalable.metadata import subscriptions
from scalable.models import PendingKey, Topic
from scalable.services import message_ttl, retention
from scalable.services.controller import blocked_keys, sessions
from scalable.services.subscriptions import key_ranges, pending, seek
from scalable.services.subscriptions.reconcile import reconcile_subscription
from scalable.storage.registry import get_storage
from scalable.wire.records import batch
from tests.support.services.aged_topics import split
from tests.support.services.pending import block_keys
from tests.support.services.pending_keys import KEYS, Consumers, X
from tests.support.services.subscriptions import backlog
from tests.support.storage import LOW, append_batches
from tests.support.values import non_null

pytestmark = [pytest.mark.core, pytest.mark.django_db]


HOLDS_FIRST = Holding(X, (0, 0))
FAILED = Holding(X, None, attempt=Attempt((0, 0), "waiting", 1, "down"), delay_ms=3_600_000)


@pytest.fixture
def group() -> Consumers:
    return Consumers()


def test_new_owner_waits_for_the_holder_and_cannot_acknowledge_for_it(group: Consumers) -> None:
    group.leave_x_behind(HOLDS_FIRST)
    group.hand_x_to_b()
    for key in group.units("b"):
        group.acknowledge(0, len(KEYS), hashes=key.hashes)
    finish: dict[str, Any] = {"holdings": [Holding(X, None)], "acknowledged": [(X, (0, 0))]}
    assert non_null(group.sync("b", wants_keys=True, **finish).keys).foreign == [X]
    assert (group.claim("b"), group.claim("a"), backlog(group.topic)) == ([], [], {0: 3})
    group.sync("a", **finish)
    assert (group.claim("b"), backlog(group.topic)) == ([2, 4], {0: 2})


def test_key_restarts_at_its_oldest_message_after_its_holder_leaves(group: Consumers) -> None:
    group.leave_x_behind(HOLDS_FIRST)
    epoch = group.view("a").member_epoch
    group.leave("a")
    group.join("a")
    assert group.sync(member_epoch=epoch, holdings=[Holding(X, None)], acknowledged=[(X, (0, 0))]).is_fenced
    assert group.claim() == [0, 2, 4]


def test_claim_takes_a_parents_messages_before_lower_offsets_of_its_child(group: Consumers) -> None:
    split(group.topic, 0)
    group.leave_x_behind(Holding(X, None))

    child_id = 1 if LOW.contains(segment_hash(X)) else 2
    payload = batch.encode_batch([batch.Record("x", b"")] * 3, published_at_ms=0)
    append_batches(get_storage(), group.key(child_id), [payload], producer=None)
    group.sync(records=[Record((child_id, offset), group.generation(child_id), X) for offset in range(3)])

    (claim,) = group.sync(max_messages=4).claims
    assert claim.locations == [(0, 0), (0, 2), (0, 4), (child_id, 0)]


def test_repeated_request_is_stored_once_and_a_late_one_never(group: Consumers) -> None:
    split(group.topic, 0)
    records = [Record((0, offset), group.generation(0), X) for offset in (0, 2, 4)]
    for _ in range(2):
        assert not group.leave_x_behind(HOLDS_FIRST, request_id=1, records=records).lost
    assert (list(group.owners()), group.claim(), group.claim()) == ([1, 2], [2, 4], [2, 4])
    assert group.sync(request_id=1, holdings=[Holding(X, None)]).is_fenced


def test_former_owner_stores_nothing(group: Consumers) -> None:
    stale = Record((0, 0), group.generation(0), X)
    group.release("a", 0)
    assert group.leave_x_behind(HOLDS_FIRST, records=[stale]).lost == [stale]
    assert (backlog(group.topic), PendingKey.objects.count()) == ({0: 5}, 0)


def test_record_beyond_the_log_is_refused(group: Consumers) -> None:
    with pytest.raises(PositionInvalid):
        group.leave_x_behind(HOLDS_FIRST, records=[Record((0, 5), group.generation(0), X)])
    assert backlog(group.topic) == {0: 5}


def test_pending_messages_survive_a_division_a_rejoin_and_retention(group: Consumers) -> None:
    group.leave_x_behind(HOLDS_FIRST)
    group.divide(0, [0x4000, 0x8000, 0xC000])
    group.leave("a")
    key_ranges.make_whole(group.subscription)
    split(group.topic, 0)
    Topic.objects.update(retention_seconds=0)
    retention.sweep_topic(incarnation=group.topic.incarnation)
    group.join("b")
    assert (list(group.owners()), group.claim("b")) == ([1, 2], [0, 2, 4])


def test_holder_keeps_the_key_of_an_evicted_message(group: Consumers) -> None:
    group.leave_x_behind(HOLDS_FIRST)
    group.hand_x_to_b()
    get_storage().trim(group.key(0), before_offset=len(KEYS), max_batches=1)
    assert non_null(group.sync("b", wants_keys=True).keys).foreign == [X]
    group.sync("a", holdings=[Holding(X, None)], acknowledged=[(X, (0, 0))])
    assert not PendingKey.objects.exists()


def test_retry_delay_ends_when_the_failed_message_expires(group: Consumers) -> None:
    with connection.cursor() as cursor:
        cursor.execute("UPDATE segment_batch SET appended_at = appended_at - interval '1 hour'")
    payload = batch.encode_batch([batch.Record(key, b"") for key in "xw"], published_at_ms=0)
    append_batches(get_storage(), group.key(0), [payload], producer=None)
    block_keys(group, ["x", "w"])
    Topic.objects.update(quota={"message_ttl_seconds": 60})
    assert group.sync(request_id=2, max_messages=10, max_retries=10).claims == []
    message_ttl.expire_messages(group.topic.incarnation)
    (claim,) = group.sync(request_id=3, max_messages=10, max_retries=10).claims
    assert (claim.locations, claim.attempt) == ([(0, 5)], None)


def test_evicted_segment_drains_only_after_its_owner_has_released_it(group: Consumers) -> None:
    split(group.topic, 0)
    Topic.objects.update(retention_seconds=0)
    get_storage().trim(group.key(0), before_offset=len(KEYS), max_batches=1)
    connection.check_constraints()
    assert retention.prune_topic(incarnation=group.topic.incarnation) == ()
    reconcile_subscription(subscription_id=group.subscription_id)
    assert (list(group.owners()), group.releasing("a")) == ([0], [0])
    group.release_all("a")
    assert (list(group.owners()), retention.prune_topic(incarnation=group.topic.incarnation)) == (
        [1, 2],
        (0,),
    )


@pytest.mark.parametrize("holding", [HOLDS_FIRST, FAILED], ids=["held", "failed"])
def test_skipping_the_oldest_message_frees_its_key(group: Consumers, holding: Holding) -> None:
    group.leave_x_behind(holding)
    group.hand_x_to_b()
    assert group.claim("b") == []
    seek.skip_message(name=group.topic.name, subscription="s", segment_id=0, offset=0)
    assert group.claim("b") == [2, 4]


def test_seek_in_a_child_returns_the_pending_messages_to_the_parent(group: Consumers) -> None:
    split(group.topic, 0)
    group.leave_x_behind(HOLDS_FIRST)
    epoch = group.view("a").member_epoch
    seek.move_segment(name=group.topic.name, subscription="s", segment_id=1, start="earliest")
    assert group.sync(member_epoch=epoch).is_fenced
    assert (list(group.owners()), backlog(group.topic)[0], group.claim()) == ([0], 3, [])


def test_v5_consumer_gets_the_pending_messages_in_their_segment(group: Consumers) -> None:
    def join_v5() -> object:
        joining = [sessions.ConsumerSession("v5", sessions.V5_PREFIX)]
        return sessions.register_consumers(
            leader=group.leader, subscription_id=group.subscription_id, sessions=joining
        )[0]

    split(group.topic, 0)
    group.leave_x_behind(FAILED)
    assert isinstance(join_v5(), ConsumersIncompatible)
    group.leave("a")
    assert (join_v5(), group.owners()) == (None, {0: "v5"})
    (cursor,) = get_storage().cursors(group.key(0), for_owner=True)
    assert (cursor.position, cursor.acknowledged) == (0, ((1, 2), (3, 4)))


@pytest.mark.parametrize("bound", ["keys", "messages"])
def test_bound_is_reported_but_refuses_nothing(
    group: Consumers, bound: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    module, name = (metadata, "MAX_BLOCKED_KEYS") if bound == "keys" else (pending, "MAX_PENDING_MESSAGES")
    monkeypatch.setattr(module, name, 1)
    assert non_null(group.leave_x_behind(Holding(X, None), wants_keys=True).keys).bound == bound
    assert group.claim() == [0, 2, 4]


@pytest.mark.parametrize(("room", "bound"), [(4, None), (3, "messages")])
def test_delayed_messages_leave_room_for_blocked_keys(
    group: Consumers, room: int, bound: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The two delayed messages alone reach the bound. The blocked key has three more."""
    monkeypatch.setattr(pending, "MAX_PENDING_MESSAGES", 2)
    monkeypatch.setattr("scalable.domain.subscriptions.blocked_keys.MAX_PENDING_MESSAGES", 2)
    monkeypatch.setattr(pending, "UNDELAYED_ROOM_MESSAGES", room)
    delayed = {(0, offset): key_hash(KEYS[offset]) for offset in (1, 3)}
    group.sync(
        records=[
            Record(location, group.generation(0), identify_delayed(hash32, location), 2**50, hash32)
            for location, hash32 in delayed.items()
        ]
    )
    keys = non_null(group.leave_x_behind(FAILED, wants_keys=True).keys)
    assert (keys.waiting, keys.bound) == ([X], bound)
    assert blocked_keys.read_counts(subscriptions.get(group.subscription_id), len(KEYS)).bound == bound


@pytest.mark.parametrize("statement", ["insert", "update"])
def test_key_that_is_written_below_the_floor_is_found(group: Consumers, statement: str) -> None:
    group.leave_x_behind(FAILED)
    rows = PendingKey.objects.filter(subscription_id=group.subscription_id)
    assert read_floor(group) > 0

    if statement == "update":
        rows.update(due_at_ms=0)
    else:
        key = rows.get()
        rows.delete()
        key.due_at_ms = 0
        key.save(force_insert=True)

    assert non_null(group.sync(wants_keys=True).keys).waiting == [X]
    assert group.claim() == [0]


@pytest.mark.django_db(transaction=True)
def test_floor_does_not_pass_a_due_time_that_is_being_moved(group: Consumers) -> None:
    """After a step of the clock, due times move without the subscription lock."""
    group.leave_x_behind(FAILED)
    floor_ms = read_floor(group)

    with closing(connections.create_connection("default")) as other, other.cursor() as cursor:
        cursor.execute("BEGIN")
        cursor.execute("UPDATE scalable_pendingkey SET due_at_ms = %s", [floor_ms])
        metadata.raise_floor(group.subscription_id, floor_ms + 1_000)
        cursor.execute("COMMIT")

    assert group.claim() == [0]


def read_floor(group: Consumers) -> int:
    return int(prepared.execute("SELECT scalable_pending_floor(%s)", [group.subscription_id])[0][0])
