"""Consumers share segments by key range. The leader's balancer runs on a simulated clock."""

from collections import Counter
from collections.abc import Collection, Iterable
from itertools import chain, zip_longest

import pytest
from django.db import IntegrityError, connection, transaction
from django.test.utils import CaptureQueriesContext

from scalable.domain.errors import GenerationSuperseded, KeyRangesApart, SubscriptionNotExclusive
from scalable.domain.keyspace import key_hash, segment_hash
from scalable.domain.operations import OperationKind
from scalable.domain.ranges import clip_ranges
from scalable.domain.subscriptions import key_ranges as domain
from scalable.domain.subscriptions.key_ranges import KeyRange, message_hash
from scalable.metadata import pauses, subscriptions
from scalable.services.controller import balancer, sessions
from scalable.services.controller.balancer import Balancer
from scalable.services.messages import streams
from scalable.services.operations.requests import request_merge
from scalable.services.subscriptions import key_ranges
from scalable.storage.registry import get_storage
from scalable.wire.records.batch import Record, encode_batch
from tests.support.services.aged_topics import split
from tests.support.services.consumer_group import Group
from tests.support.services.pending import block_keys
from tests.support.topology import ACTOR, drive, make_topic, read_layout, request

pytestmark = pytest.mark.django_db

KEYS = [f"k{number}" for number in range(200)]
RATE = 50


class Application(Group):
    """Consumers that each handle `RATE` messages a second."""

    def __init__(self, *consumers: str, segments: int = 1) -> None:
        super().__init__(make_topic(segments=segments), exclusive=False)
        self.balancer, self.seconds = Balancer(), 0
        self.logs: dict[int, list[tuple[str, int]]] = {}
        self.sent, self.handled = Counter[str](), Counter[str]()
        self.join(*consumers)

    @property
    def ranges(self) -> list[KeyRange]:
        return sorted(subscriptions.ownerships(self.subscription_id).owned)

    def publish(self, keys: Collection[str]) -> None:
        for segment in read_layout(self.topic).active:
            routed = [key for key in keys if segment.hash_range.contains(segment_hash(key_hash(key)))]
            for key in routed:
                self.logs.setdefault(segment.segment_id, []).append((key, self.sent[key]))
                self.sent[key] += 1
            if routed:
                batch = encode_batch([Record(key, b"") for key in routed], published_at_ms=0)
                streams.append(
                    name=self.topic.name,
                    incarnation=self.topic.incarnation,
                    segment_id=segment.segment_id,
                    batches=[batch],
                    producer=None,
                )

    def run(self, seconds: int, *, traffic: Collection[str] = (), releasing: bool = True) -> None:
        for _ in range(seconds):
            self.seconds += 1
            self.publish(traffic)
            consumers = subscriptions.consumers(self.subscription_id)
            for name in consumers if releasing else ():
                self.release_all(name)
            for name in consumers:
                self.work(self.units(name))
            self.balancer.run({self.subscription_id: consumers}, now_seconds=self.seconds)

    def work(self, keys: Iterable[KeyRange]) -> None:
        waiting = {key: self._list_waiting(key) for key in keys}
        ready = ([(key, at) for at in offsets] for key, offsets in waiting.items())
        for key, offset in list(filter(None, chain.from_iterable(zip_longest(*ready))))[:RATE]:
            name, number = self.logs[key.segment_id][offset]
            assert number == self.handled[name], f"{name} was repeated, skipped or reordered"
            self.handled[name] += 1
            waiting[key].remove(offset)
        for key, offsets in waiting.items():
            end = offsets[0] if offsets else len(self.logs.get(key.segment_id, []))
            self.acknowledge(key.segment_id, end, hashes=key.hashes)

    def locate(self) -> dict[str, str]:
        """Return the consumer of each key."""
        layout = read_layout(self.topic)
        return {
            key: name
            for owned, name in self.range_owners().items()
            for key in KEYS
            if owned.has_hash(message_hash(key, 0))
            and layout.get(owned.segment_id).hash_range.contains(segment_hash(key_hash(key)))
        }

    def reshape(self) -> None:
        """Split a topic's only segment, or merge all of them."""
        first, *others = (each.segment_id for each in read_layout(self.topic).active)
        if others:
            drive(request_merge(name=self.topic.name, segment_ids=[first, *others], actor=ACTOR))
        else:
            split(self.topic, first)

    def report_disconnected(self, *names: str) -> None:
        sessions.report_disconnected(leader=self.leader, consumers={self.subscription_id: names})

    def _list_waiting(self, key: KeyRange) -> list[int]:
        (cursor,) = get_storage().cursors(self.key(key.segment_id), subscription="s", within=key.hashes)
        log = self.logs.get(key.segment_id, [])
        offsets = (at for run in clip_ranges(cursor.unacknowledged, 0, len(log)) for at in range(*run))
        return [at for at in offsets if key.has_hash(message_hash(log[at][0], at))]


def test_each_consumer_of_a_quiet_topic_gets_keys() -> None:
    group = Application("a", "b", "c", "d")
    group.release_all("a")
    assert sorted(group.range_owners().values()) == list("abcd")
    assert {key.size for key in group.ranges} == {16_384}


def test_whole_segments_move_before_any_is_divided() -> None:
    assert all(key.is_whole for key in Application("a", "b", "c", segments=4).ranges)


def test_added_consumers_clear_a_sealed_backlog_in_order() -> None:
    group = Application("a")
    group.publish(KEYS * 15)
    drive(request(OperationKind.SPLIT, group.topic))
    group.publish(KEYS * 3)
    group.join(*"bcdefgh")
    group.run(16)  # One consumer would need 72 seconds, and eight need at least 9.
    assert group.handled == group.sent


@pytest.mark.parametrize("waiting", [0, 100])
def test_splits_and_merges_move_no_key(waiting: int) -> None:
    group = Application(*"abcd")
    group.run(1)
    before = group.locate()
    for count in (8, 4, 8):
        group.publish(KEYS[:waiting])
        group.reshape()
        group.run(1)
        assert (group.locate(), len(group.range_owners())) == (before, count)


def test_merge_of_segments_with_different_owners_leaves_each_one_range() -> None:
    group = Application(*"abcd", segments=2)
    group.run(1)
    group.publish(KEYS[:100])
    group.reshape()
    group.run(2)
    assert sorted(group.range_owners().values()) == list("abcd")


@pytest.mark.nightly
def test_backlog_stays_shared_across_splits_and_merges() -> None:
    group = Application("a")
    for _ in range(6):
        group.publish(KEYS[:150])
        group.reshape()
    group.join(*"bcd")
    group.run(8)  # One consumer would need 18 seconds, and each level takes at least one.
    assert group.handled == group.sent


def test_disconnected_consumer_keeps_its_keys_and_gets_no_others() -> None:
    group = Application(*"abc")
    group.run(1)
    before = group.units("c")
    group.report_disconnected("c")
    group.leave("a")
    group.leave("b")
    assert list(group.range_owners()) == list(before)
    group.join("d")
    assert (group.units("c"), group.releasing("c")) == (before, [])
    group.reshape()
    assert set(group.locate().values()) == {"d"}


@pytest.mark.parametrize("segments", [1, 2])
def test_handover_to_a_disconnected_consumer_waits_for_its_return(segments: int) -> None:
    group = Application("a", "b", segments=segments)
    group.report_disconnected("b")
    assert not group.releasing("a")
    group.report_disconnected()
    group.release_all("a")
    assert sorted(group.range_owners().values()) == ["a", "b"]


def test_sealed_backlog_is_shared_as_soon_as_its_owner_has_reconnected() -> None:
    group = Application("a")
    group.publish(KEYS * 5)
    group.reshape()
    group.join("b")
    group.report_disconnected("a")
    group.run(4)
    group.report_disconnected()
    group.run(2)
    assert group.units("b")


def test_saturated_worker_gives_away_half_and_keeps_the_running_key() -> None:
    group = Application("a", "b")
    group.run(1)
    keys = [key for key, name in group.locate().items() if name == "a"][:20]
    group.publish(sorted(keys, key=lambda key: -message_hash(key, 0)))
    group.work(group.units("b"))
    for second in range(2, 6):
        group.balancer.run(
            {group.subscription_id: "ab"}, now_seconds=second, saturated=[(group.subscription_id, "a")]
        )
    group.release_all("a")
    owners = group.locate()
    assert [owners[key] for key, _ in group.logs[0]] == ["a"] * 10 + ["b"] * 10


def test_backlog_moves_keys_only_after_a_pause() -> None:
    group = Application("a", "b")
    group.run(1)
    before = group.locate()
    group.publish([key for key, name in before.items() if name == "a"] * 10)
    group.work(group.units("b"))
    pauses.write(group.subscription_id, until_ms=None, actor=ACTOR)

    for _ in range(8):
        group.seconds += 1
        group.work(group.units("a") if group.seconds < 6 else [])  # It finishes what it has prefetched.
        group.balancer.run({group.subscription_id: "ab"}, now_seconds=group.seconds)
    assert (group.locate(), group.releasing("a")) == (before, [])

    pauses.clear(group.subscription_id)
    group.run(6)
    assert group.locate() != before


@pytest.mark.nightly
def test_slight_overload_is_settled_for_good() -> None:
    group = Application("a", "b")
    group.run(1)
    owners = group.locate()
    traffic = [
        key for name, rate in (("a", 60), ("b", 25)) for key in [k for k in KEYS if owners[k] == name][:rate]
    ]
    group.run(45, traffic=traffic)
    settled = group.locate()
    group.run(35, traffic=traffic)
    assert (group.locate(), group.handled, len(group.ranges)) == (settled, group.sent, 2)


def test_idle_subscription_is_not_read_until_it_has_a_backlog() -> None:
    group = Application("a", "b")
    group.run(2)
    group.seconds += 60
    group.run(1)
    group.seconds += 60
    connected = {group.subscription_id: ["a", "b"]}
    with CaptureQueriesContext(connection) as queries:
        group.balancer.run(connected, now_seconds=group.seconds)
    assert len(queries) == 2
    first, _ = group.ranges
    group.publish([key for key in KEYS if first.has_hash(message_hash(key, 0))] * 10)
    group.run(6)
    assert len(group.ranges) > 2


@pytest.mark.nightly
def test_hot_key_is_isolated_once_and_delays_no_other() -> None:
    group = Application("a", "b", "c")
    group.publish([each for key in KEYS * 2 for each in (key, *["hot"] * 10)])
    group.run(8)
    assert set(group.sent - group.handled) == {"hot"}
    count = len(group.ranges)
    group.run(15)
    assert KeyRange(0, (message_hash("hot", 0),) * 2) in group.ranges
    assert len(group.ranges) <= count


def test_ranges_rejoin_under_traffic_when_consumers_leave() -> None:
    group = Application("a", "b", "c")
    group.run(1, traffic=KEYS[:20])
    group.leave("b")
    group.leave("c")
    group.run(10, traffic=KEYS[:20])
    assert (group.ranges, group.handled) == ([KeyRange(0)], group.sent)


def test_keys_move_back_only_to_make_a_busy_segment_whole(monkeypatch: pytest.MonkeyPatch) -> None:
    group = Application("a", "b", segments=2)
    group.publish([key for key in KEYS if segment_hash(key_hash(key)) < 0x8000] * 6)
    group.run(9)
    assert group.handled == group.sent
    before = group.locate()
    group.seconds += 30
    group.run(3, traffic=KEYS[:20])
    assert (group.locate(), len(group.ranges)) == (before, 3)
    monkeypatch.setattr(balancer, "BUSY_RATE", 1)
    group.run(3, traffic=KEYS[:20])
    assert sorted(group.range_owners().values()) == ["a", "b"]


@pytest.mark.parametrize("fails_over", [False, True])
def test_unfinished_rejoin_is_given_up(fails_over: bool) -> None:
    group = Application("a")
    low, high = group.divide(0, [100])
    group.run(6, releasing=False)
    group.release("a", 0, hashes=low.hashes)
    assert group.range_owners() == {high: "a"}
    if fails_over:
        group.balancer = Balancer()
    group.run(3, releasing=False)
    assert (group.range_owners(), group.releasing("a")) == ({low: "a", high: "a"}, [])


def test_range_that_is_never_released_rarely_interrupts_its_neighbour() -> None:
    group = Application("a")
    low, _ = group.divide(0, [100])
    interruptions = 0
    for _ in range(12):
        group.seconds += 5
        group.run(1, releasing=False)
        if group.releasing("a"):
            group.release("a", 0, hashes=low.hashes)
            interruptions += 1
    assert interruptions == 3


def test_making_a_subscription_exclusive_keeps_exactly_the_unacknowledged_messages() -> None:
    group = Application("a", "b", "c")
    group.publish(KEYS * 2)
    group.run(1)
    with pytest.raises(SubscriptionNotExclusive):
        sessions.find_or_create(name=group.topic.name, subscription="s", exclusive=True)
    key_ranges.set_exclusive(name=group.topic.name, subscription="s", exclusive=True)
    group.run(2)
    assert group.ranges == [KeyRange(0)]
    assert group.handled != group.sent
    group.run(3)
    assert group.handled == group.sent


def test_owner_that_never_releases_does_not_stop_an_exclusive_subscription() -> None:
    group = Application("a")
    parts = group.divide(0, [100])
    key_ranges.set_exclusive(name=group.topic.name, subscription="s", exclusive=True)
    for attempt in range(4):
        group.seconds += 600
        group.run(1, releasing=False)
        group.release("a", 0, hashes=parts[0].hashes)
        assert list(group.range_owners()) == parts[1:]
        group.seconds += 3 * 2**attempt
        group.run(1, releasing=False)
        assert list(group.range_owners()) == parts


@pytest.mark.parametrize("step_seconds", [1, 20])
def test_consumers_that_acknowledge_rarely_keep_their_keys(step_seconds: int) -> None:
    group = Application("a", "b")
    group.release_all("a")
    before = group.view("a").generation
    for second in range(20):
        group.publish(KEYS[:6])
        if second % 4 == 0:
            group.work(group.units("a" if second % 8 else "b"))
        group.balancer.run({group.subscription_id: "ab"}, now_seconds=second * step_seconds)
    assert group.view("a").generation == before


def test_ranges_that_are_too_far_apart_are_not_joined(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(key_ranges, "JOIN_RECORDS", 300)
    group = Application("a")
    parts = group.divide(0, [100])
    for _ in range(3):
        group.publish(KEYS)
    group.drain(0, hashes=parts[1].hashes)
    with pytest.raises(KeyRangesApart):
        key_ranges.set_exclusive(name=group.topic.name, subscription="s", exclusive=True)
    assert (group.ranges, group.subscription.exclusive) == (parts, False)


def test_acknowledgement_from_before_a_division_covers_only_what_its_sender_still_owns() -> None:
    group = Application("a")
    group.publish(KEYS)
    generation = group.generation(0)
    group.join("b")
    group.acknowledge(0, 10, generation=generation)
    group.release_all("a")
    group.acknowledge(0, 20, generation=generation)
    assert [each.position for each in get_storage().cursors(group.key(0))] == [20, 10]
    group.seek({0: 0})
    with pytest.raises(GenerationSuperseded):
        group.acknowledge(0, 30, generation=generation)


def test_consumers_wait_at_the_limit_of_ranges(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(domain, "MAX_DIVISIONS", 2)
    group = Application()
    joining = [sessions.ConsumerSession(name) for name in "abcde"]
    sessions.register_consumers(leader=group.leader, subscription_id=group.subscription_id, sessions=joining)
    assert len(set(group.range_owners().values())) == len(group.ranges) == 3


def test_database_rejects_ranges_with_a_gap() -> None:
    group = Application("a")
    with pytest.raises(IntegrityError, match="cover each hash once"), transaction.atomic():  # noqa: PT012
        get_storage().divide_cursor(group.key(0), subscription="s", parts=[(0, 9), (11, 65_535)])
        connection.check_constraints()


@pytest.mark.nightly
@pytest.mark.parametrize(("is_due", "is_in_parent"), [(True, False), (True, True), (False, False)])
def test_pending_backlog_is_shared_if_it_is_due(is_due: bool, is_in_parent: bool) -> None:
    group = Application("a", "b")
    group.run(1)
    keys = [key for key, name in group.locate().items() if name == "a"]
    group.publish(keys * 5)
    block_keys(group, keys, "due" if is_due else "waiting")
    group.work(group.units("b"))
    if is_in_parent:
        group.reshape()
    for seconds in range(2, 8):
        for name in "ab":
            group.release_all(name)
        group.balancer.run({group.subscription_id: ["a", "b"]}, now_seconds=seconds)
    owners = group.locate()
    assert sum(owners[key] == "b" for key in keys) == pytest.approx(len(keys) / 2 if is_due else 0, rel=0.1)
