"""After any sequence of steps, the backlog equals the messages that a new reader would receive."""

import random
from collections.abc import Callable, Iterator, Sequence

import pytest

from scalable.domain.operations import Outcome
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.subscriptions.key_ranges import message_hash
from scalable.domain.topics import Layout, Segment
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.services.operations import requests as operation_requests
from scalable.services.subscriptions import seek
from scalable.services.subscriptions.backlog import count_backlog, read_backlog
from scalable.services.subscriptions.cursors import AtPositions
from scalable.services.topics.lifecycle import TopicRecord
from scalable.storage.registry import SegmentStorage
from scalable.storage.types import SegmentKey
from scalable.wire.records.batch import Record, decode_batch, encode_batch
from tests.support.services.aged_topics import acknowledge
from tests.support.services.subscriptions import create, divide
from tests.support.storage import append_batches, keys_within
from tests.support.topology import ACTOR, drive, make_topic, read_layout

pytestmark = pytest.mark.django_db
STEPS = 40


class History:
    """Applies random steps to a topic with stream, divided and queue subscriptions."""

    def __init__(self, storage: SegmentStorage, seed: int) -> None:
        self.storage, self.rng = storage, random.Random(seed)
        self.topic: TopicRecord = make_topic(segments=2)
        self.stream = create(self.topic, "stream")
        self.shared = create(self.topic, "shared", divided=True)
        self.queue = create(self.topic, "queue", kind=SubscriptionType.QUEUE)
        self.steps: list[Callable[[], None]] = [
            *[self.append] * 4,
            *[self.acknowledge] * 4,
            self.divide,
            self.split,
            self.merge,
            self.seek,
            self.skip,
            self.trim,
        ]

    @property
    def layout(self) -> Layout:
        return read_layout(self.topic)

    @property
    def subscriptions(self) -> tuple[SubscriptionRecord, ...]:
        return self.stream, self.shared, self.queue

    def key(self, segment: Segment) -> SegmentKey:
        return SegmentKey(self.topic.incarnation, segment.segment_id)

    def any_segment(self) -> Segment:
        return self.rng.choice(sorted(self.layout.segments.values(), key=lambda one: one.segment_id))

    def append(self) -> None:
        segment = self.rng.choice(self.layout.active)
        keys: Sequence[str | None] = keys_within(segment.hash_range, 8) if self.rng.random() < 0.7 else [None]
        records = [Record(self.rng.choice(keys), b"value") for _ in range(self.rng.randrange(1, 12))]
        batch = encode_batch(records, published_at_ms=0, bucket_starts=segment.entry_bucket_splits)
        append_batches(self.storage, self.key(segment), [batch], producer=None)

    def acknowledge(self) -> None:
        segment = self.any_segment()
        stats = self.storage.stats(self.key(segment))
        for cursor in self.storage.cursors(self.key(segment)):
            name, hashes = cursor.subscription, cursor.hashes
            if name != "queue" and self.rng.random() < 0.5:
                position = self.rng.randint(cursor.position, stats.end_offset)
                acknowledge(self.topic, position, cursor=name, segment_id=segment.segment_id, hashes=hashes)
            if stats.end_offset > stats.start_offset and self.rng.random() < 0.7:
                first = self.rng.randrange(stats.start_offset, stats.end_offset)
                ranges = [(first, min(stats.end_offset, first + self.rng.randrange(1, 4)))]
                self.storage.acknowledge_ranges(
                    self.key(segment), subscription=name, hashes=hashes, generation=None, ranges=ranges
                )

    def divide(self) -> None:
        divide(self.topic, "shared", [self.rng.randrange(0x10000)])

    def split(self) -> None:
        wide = [segment for segment in self.layout.active if segment.hash_range.size > 4096]
        if wide and len(self.layout.active) < 5:
            self.run_operation(
                operation_requests.request_split(
                    name=self.topic.name, segment_id=self.rng.choice(wide).segment_id, actor=ACTOR
                )
            )

    def merge(self) -> None:
        active = self.layout.active
        if len(active) > 1:
            at = self.rng.randrange(len(active) - 1)
            pair = [segment.segment_id for segment in active[at : at + 2]]
            self.run_operation(
                operation_requests.request_merge(name=self.topic.name, segment_ids=pair, actor=ACTOR)
            )

    def run_operation(self, operation: operation_requests.OperationRecord) -> None:
        assert drive(operation).outcome is Outcome.SUCCEEDED

    def seek(self) -> None:
        positions = {}
        for segment in self.layout.segments.values():
            stats = self.storage.stats(self.key(segment))
            positions[segment.segment_id] = self.rng.randint(stats.start_offset, stats.end_offset)
        chosen = self.rng.choice(self.subscriptions)
        seek.seek(name=self.topic.name, subscription=chosen.name, start=AtPositions(positions))

    def skip(self) -> None:
        chosen, count = self.rng.choice(self.subscriptions), self.rng.randrange(1, 30)
        before = sum(self.received(chosen).values())
        seek.skip(name=self.topic.name, subscription=chosen.name, count=count)
        assert sum(self.received(chosen).values()) == max(0, before - count)

    def trim(self) -> None:
        segment = self.any_segment()
        end = self.storage.stats(self.key(segment)).end_offset
        self.storage.trim(self.key(segment), before_offset=self.rng.randint(0, end), max_batches=2)

    def received(self, subscription: SubscriptionRecord) -> dict[int, int]:
        """Count the unacknowledged messages in each segment by reading them."""
        return {
            key: sum(1 for _ in self.messages(subscription, segment))
            for key, segment in sorted(self.layout.segments.items())
        }

    def messages(self, subscription: SubscriptionRecord, segment: Segment) -> Iterator[int]:
        for state in self.storage.cursors(self.key(segment), subscription=subscription.name):
            acknowledged = {offset for first, end in state.acknowledged for offset in range(first, end)}
            for base, _, payload in self.batches(segment):
                for offset, record in enumerate(decode_batch(payload), base):
                    is_own = state.hashes[0] <= message_hash(record.key, offset) <= state.hashes[1]
                    if is_own and offset >= state.position and offset not in acknowledged:
                        yield offset

    def batches(self, segment: Segment) -> Iterator[tuple[int, int, bytes]]:
        offset = 0
        while True:
            page = self.storage.read(self.key(segment), offset=offset, max_bytes=1_000_000, max_batches=1_000)
            if not page.batches:
                return
            yield from ((batch.base_offset, batch.count, batch.payload) for batch in page.batches)
            offset = page.next_offset


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_backlog_matches_messages_read(storage: SegmentStorage, seed: int) -> None:
    history = History(storage, seed)
    for _ in range(STEPS):
        history.rng.choice(history.steps)()
        for subscription in history.subscriptions:
            backlog = read_backlog(subscription, history.layout)
            assert backlog.exact
            assert backlog.unacknowledged == history.received(subscription), (seed, subscription.name)
            assert count_backlog(subscription) == backlog.messages
