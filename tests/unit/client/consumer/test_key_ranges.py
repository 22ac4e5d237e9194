"""Divisions, acknowledgements and handovers of the key ranges in a receive queue."""

import tracemalloc
from collections.abc import Collection
from random import Random
from typing import Any

import pytest
from msgspec.structs import replace

from scalable.client.consumer.message import Message
from scalable.client.consumer.stream import receive_queue
from scalable.client.consumer.stream.owned_range import OwnedRange, hash_of
from scalable.domain.keyspace import key_hash
from scalable.domain.ranges import Ranges, clip_ranges, merge_ranges
from scalable.domain.subscriptions import pending_messages
from scalable.domain.subscriptions.key_ranges import KeyRange, message_hash
from scalable.domain.subscriptions.pending import BlockedKeys, Bound, SyncRequest, SyncResponse
from scalable.wire.frames import Acked, Delivery
from scalable.wire.records import reserved
from scalable.wire.records.batch import Record, encode_batch
from tests.support.client.stream_frames import assigned, assignment, offsets, owning, take

WHOLE = KeyRange(0)
LOW, HIGH = WHOLE.divide([0x8000])


def key_at(offset: int) -> str:
    return f"key-{offset % 500}"


def hash_at(offset: int) -> int:
    return message_hash(key_at(offset), offset)


class Segment:
    """Plays the server for a receive queue that owns all of an endless segment."""

    def __init__(self) -> None:
        self.queue = owning(assigned(0))
        self.cursors: dict[KeyRange, Ranges] = {WHOLE: ()}

    def assign(self, *starts: int, releasing: Collection[KeyRange] = ()) -> None:
        self.cursors = {part: acked for key, acked in self.cursors.items() for part in key.divide(starts)}
        parts = (replace(assigned(0), hashes=key.hashes, releasing=key in releasing) for key in self.cursors)
        self.queue.apply(assignment(*parts))

    def deliver(self, owned: OwnedRange, count: int, **properties: str) -> None:
        base = owned.fetched
        positions = tuple(each for each in range(count) if owned.key.has_hash(hash_at(base + each)))
        if records := [Record(key_at(base + each), b"", properties=properties) for each in positions]:
            batch = encode_batch(records, published_at_ms=7, bucket_starts=(0x8000,))
            selected = () if len(positions) == count else positions
            self.queue.deliver(Delivery(0, 1, base, base, batch, owned.key.hashes, selected, count))
        else:
            owned.skip_to(base + count)

    def read(self, count: int, **properties: str) -> list[Message]:
        for owned in self.queue.owned.values():
            if owned.wants_messages:
                self.deliver(owned, count, **properties)
        return take(self.queue)

    def store_acks(self) -> None:
        for owned in list(self.queue.owned.values()):
            for ack in self.queue.take_acks(owned):
                for key in filter(owned.key.contains, self.cursors):
                    self.cursors[key] = merge_ranges([*self.cursors[key], (0, ack.position), *ack.ranges])
                owned.on_acked(Acked(segment_id=0, position=ack.position, ranges=ack.ranges))
            self.queue.review(owned)

    def is_acknowledged(self, offset: int) -> bool:
        key = next(key for key in self.cursors if key.has_hash(hash_at(offset)))
        return bool(clip_ranges(self.cursors[key], offset, offset + 1))

    def release(self) -> list[KeyRange]:
        self.store_acks()
        return [KeyRange(0, self.queue.release(each).hashes) for each in self.queue.take_releasable()]

    def sync(self, **response: Any) -> SyncRequest:
        request = self.queue.start_sync(0, max_messages=100)
        self.queue.on_synced(SyncResponse(request_id=request.request_id, **response), [], 0)
        return request

    def wait(self, start_seconds: int, end_seconds: int) -> None:
        for now in range(start_seconds, end_seconds + 1):
            self.queue.check_waits(now)


def remember(monkeypatch: pytest.MonkeyPatch, count: int) -> None:
    monkeypatch.setattr(receive_queue, "MAX_REMEMBERED", 0)
    monkeypatch.setattr(receive_queue, "MIN_REMEMBERED_PER_RANGE", count)


@pytest.mark.parametrize("seed", range(20))
def test_server_learns_exactly_what_was_acknowledged(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    remember(monkeypatch, 1_000 if seed % 2 else 0)
    random, segment = Random(seed), Segment()
    queue, received, done = segment.queue, list[Message](), set[int]()
    for _ in range(300):
        owned = random.choice(list(queue.owned.values()))
        unfinished = [each for each in received if each.message_id.offset not in done]
        message = random.choice(unfinished) if unfinished else None
        match random.choice("ddddrrrriiicvhls"):
            case "d":
                segment.deliver(owned, random.randint(1, 20))
            case "r":
                received += queue.next_messages(random.randint(1, 4))
            case "i" if message:
                assert queue.acknowledge_individually(message)
                done.add(message.message_id.offset)
            case "c" if message:
                assert queue.acknowledge(message)
                done.update(offsets(received[: received.index(message) + 1]))
            case "v":
                segment.assign(random.randrange(8) << 13)
            case "h":
                segment.assign(releasing=[owned.key])
                segment.assign()
            case "l":
                owned.take_acks()
                owned.on_connection_lost()
            case "s":
                segment.store_acks()
                end = max(each.fetched for each in queue.owned.values())
                assert set(filter(segment.is_acknowledged, range(end))) == done
    check_nothing_skipped_or_repeated(segment, received)


def check_nothing_skipped_or_repeated(segment: Segment, received: list[Message]) -> None:
    queue = segment.queue
    segment.store_acks()
    received += take(queue)
    assert (queue.unconfirmed, queue.buffered_bytes) == ([], 0)
    for key, owned in queue.owned.items():
        expected = [offset for offset in range(owned.fetched) if key.has_hash(hash_at(offset))]
        assert offsets([each for each in received if key.has_hash(hash_of(each))]) == expected


def test_skipped_message_does_not_hold_up_a_handover() -> None:
    segment = Segment()
    _, other = segment.read(2)
    segment.queue.apply(assignment(replace(assigned(0), releasing=True, skipped=((0, 1),))))
    assert segment.release() == []
    segment.queue.acknowledge_individually(other)
    assert segment.release() == [WHOLE]


def test_stuck_message_leaves_one_gap_per_cursor() -> None:
    segment = Segment()
    segment.assign(0x8000)
    stuck, *others = segment.read(1_000)
    for message in others:
        segment.queue.acknowledge_individually(message)
    segment.store_acks()
    offset = stuck.message_id.offset
    assert segment.cursors == {LOW: merge_ranges([(0, offset), (offset + 1, 1_000)]), HIGH: ((0, 1_000),)}


@pytest.mark.parametrize("acknowledges", [True, False], ids=["one-stuck", "none-acknowledged"])
def test_memory_does_not_grow_behind_an_unacknowledged_message(
    acknowledges: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    remember(monkeypatch, 500)
    segment, sizes_bytes = Segment(), []
    segment.read(1)
    tracemalloc.start()
    try:
        for _ in range(20):
            for message in segment.read(500):
                if acknowledges:
                    segment.queue.acknowledge_individually(message)
            segment.store_acks()
            sizes_bytes.append(tracemalloc.get_traced_memory()[0])
    finally:
        tracemalloc.stop()
    assert sizes_bytes[-1] - sizes_bytes[5] < 100_000


def test_range_is_released_once_its_unfinished_messages_are_recorded() -> None:
    segment = Segment()
    messages = segment.read(200)
    segment.assign(releasing=[WHOLE])
    segment.wait(0, 1)
    assert (segment.release(), segment.cursors[WHOLE]) == ([], ())
    assert [each.location for each in segment.sync().records] == [(0, offset) for offset in range(200)]
    assert segment.release() == [WHOLE]
    assert segment.queue.acknowledge(messages[1])
    assert [location for _, location in segment.sync().acknowledged] == [(0, 0), (0, 1)]


def test_large_uncommitted_batch_is_awaited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(receive_queue, "MAX_HELD_PER_RANGE", 100)
    segment = Segment()
    messages = segment.read(101)
    segment.assign(releasing=[WHOLE])
    segment.wait(0, 10)
    assert (segment.sync().records, segment.release()) == ([], [])
    segment.queue.acknowledge(messages[-1])
    assert segment.release() == [WHOLE]


def test_failure_is_stored_with_the_acknowledgements_that_are_on_their_way() -> None:
    segment = Segment()
    messages = segment.read(501)
    segment.queue.acknowledge_individually(messages[0])
    assert segment.queue.take_acks(segment.queue.owned[WHOLE])
    segment.queue.give_back(messages[500:])
    ((*_, position, ranges),) = segment.sync().ranges
    assert (position, ranges) == (1, [(500, 501)])
    assert set(range(501, 1_501)).difference(offsets(segment.read(1_000))) == {1_000, 1_500}


def test_joiner_reads_only_so_far_past_the_keys_of_another_consumer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pending_messages, "MAX_LOOK_AHEAD", 50)
    segment = Segment()
    segment.sync(keys=BlockedKeys(foreign=[key_hash(key_at(offset)) for offset in range(500)]))
    assert (segment.read(1_000), len(segment.sync().records)) == ([], 50)


@pytest.mark.parametrize(("bound", "delivered"), [("keys", []), ("messages", [0, 1])])
def test_range_stops_at_a_bound_and_then_continues(bound: Bound, delivered: list[int]) -> None:
    segment = Segment()
    segment.sync(keys=BlockedKeys(waiting=[key_hash(key_at(2))], bound=bound))
    assert offsets(segment.read(4)) == delivered
    assert not segment.sync(keys=BlockedKeys()).records
    assert delivered + offsets(take(segment.queue)) == [0, 1, 2, 3]


def test_release_is_final() -> None:
    segment = Segment()
    segment.assign(releasing=[WHOLE])
    assert segment.release() == [WHOLE]
    segment.assign(0x8000)
    assert (segment.queue.owned, len(segment.queue.released)) == ({}, 1)
    segment.queue.apply(assignment(assigned(0, generation=2)))
    assert (list(segment.queue.owned), segment.queue.released) == ([WHOLE], [])


def test_no_part_passes_an_encrypted_message() -> None:
    segment, encrypted = Segment(), {reserved.ENCRYPTION: ""}
    (message,) = segment.read(1, **encrypted)
    segment.deliver(segment.queue.owned[WHOLE], 1, **encrypted)
    segment.assign(0x8000)
    assert list(segment.queue.owned) == [WHOLE]
    segment.queue.acknowledge(message)
    segment.store_acks()
    assert {key: each.fetched for key, each in segment.queue.owned.items()} == {LOW: 1, HIGH: 1}


def test_ranges_share_their_segments_prefetch_limit() -> None:
    segment = Segment()
    segment.assign(*range(500))
    shares = [segment.queue.share_prefetch(each, 10_000) for each in segment.queue.owned.values()]
    assert sum(shares) <= 10_000
    assert min(shares) == 10


def test_handover_recalls_held_messages_while_the_range_cannot_be_divided() -> None:
    segment = Segment()
    before, after, *_ = [each for each in segment.read(20) if HIGH.has_hash(hash_of(each))]
    segment.read(1, **{reserved.ENCRYPTION: "{}"})
    segment.queue.hold([before])
    segment.assign(0x8000, releasing=[HIGH])
    segment.queue.hold([after])
    assert list(segment.queue.owned) == [WHOLE]
    assert all(map(segment.queue.is_recalled, [before, after]))


def test_held_message_takes_constant_memory_behind_an_unfinished_one() -> None:
    segment = Segment()
    segment.read(1)
    for _ in range(50):
        segment.queue.hold(segment.read(1))
    assert {len(each.turns) for each in segment.queue.held} == {1}
