"""The dispatchers of consumers that share a segment, on the test's thread so that all their work counts."""

import asyncio
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from functools import partial
from random import Random
from types import SimpleNamespace
from typing import Any
from uuid import UUID

import pytest

from scalable.api.sessions.stream import dispatcher
from scalable.domain.keyspace import KEYSPACE_SIZE
from scalable.domain.ranges import Ranges
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.subscriptions.key_ranges import KeyRange, message_hash
from scalable.metadata import subscriptions
from scalable.metadata.replication import progress
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.node import delivery
from scalable.node.notifier import notifier, segment_key
from scalable.node.rate_limits import RateLimits
from scalable.node.sampling import Sampler
from scalable.node.tail_cache import tail_cache
from scalable.services import transactions
from scalable.services.messages import appends
from scalable.services.replication.progress import TopicStreams
from scalable.services.subscriptions.lifecycle import OwnershipClaim, ReadPosition, create_subscription
from scalable.services.topics.lifecycle import TopicRecord
from scalable.storage.postgres.appends import validate_batches
from scalable.storage.types import AppendRequest, StoredBatch
from scalable.wire.frames import Attach, Delivery, EndOfSegment, Skipped
from scalable.wire.records.batch import Record, encode_batch
from tests.support.growth import assert_flat
from tests.support.services.aged_topics import split
from tests.support.services.transactional_writes import abort, commit
from tests.support.services.transactions import OWNER, begin
from tests.support.simulation.cluster import blocking
from tests.support.topology import make_topic
from tests.support.values import non_null

pytestmark = [pytest.mark.slow, pytest.mark.django_db]

PERMITS = 10_000
MAX_LOOP_STEPS = 100_000


class Consumer:
    """The sink of one key range's dispatcher."""

    is_ended = False

    def __init__(
        self, topic: TopicRecord, subscription: SubscriptionRecord, key: KeyRange, permits: int
    ) -> None:
        self.received: list[int] = []
        self.position, self.is_drained = 0, False
        ownership: Any = SimpleNamespace(subscription=subscription, verify=self.verify)
        sink: Any = self
        self.dispatcher = dispatcher.Dispatcher(
            topic.name, ownership, sink=sink, on_error=lambda _, error: pytest.fail(str(error))
        )
        self.reader = self.dispatcher.attach(Attach(segment_id=0, hashes=key.hashes, generation=1, permits=0))
        self.reader.grant(permits)

    async def verify(self, _: Sequence[OwnershipClaim]) -> list[ReadPosition]:
        return [ReadPosition(0, 1, 0)]

    async def wait_until_ready(self) -> None:
        pass

    def deliver(self, deliveries: Sequence[Delivery]) -> None:
        for each in deliveries:
            assert each.base_offset >= self.position
            self.received += [each.base_offset + at for at in each.positions or range(each.stored_count)]
            self.position = each.base_offset + each.stored_count

    def push(self, frame: Skipped | EndOfSegment) -> None:
        if isinstance(frame, Skipped):
            self.position = frame.position
        else:
            self.is_drained = True


class Group:
    """A topic with one segment, and consumers with equal key ranges."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, size: int, *, permits: int = PERMITS, replicated: bool = False
    ) -> None:
        self.loop, self.topic = loop, make_topic(f"of-{size}", segments=1)
        keys = KeyRange(0).divide(range(0, KEYSPACE_SIZE, KEYSPACE_SIZE // size))
        create_subscription(name=self.topic.name, subscription="s", kind=SubscriptionType.STREAM)
        if replicated:
            progress.enable(self.subscription.subscription_id, created_by_peer=False)
        subscription = self.subscription
        self.consumers = [Consumer(self.topic, subscription, key, permits) for key in keys]
        self.expected: dict[Consumer, list[int]] = {each: [] for each in self.consumers}
        self.tasks = {each: loop.create_task(each.dispatcher.deliver()) for each in self.consumers}
        self.other_tasks = [
            loop.create_task(work())
            for each in self.consumers
            for work in (each.dispatcher.start_readers, each.dispatcher.report_skipped)
        ]
        self.end_offset = 0
        self.covered: set[int] = set()

    @property
    def subscription(self) -> SubscriptionRecord:
        return non_null(subscriptions.find(self.topic.incarnation, "s"))

    def cover(self, ranges: Ranges) -> None:
        """Let a replica acknowledge offsets that are still to be stored."""
        covered = TopicStreams(self.topic.incarnation).cover_local({0: ranges})
        progress.merge(self.subscription.subscription_id, covered)
        self.covered |= {offset for run in ranges for offset in range(*run)}

    def store(
        self, counts: Sequence[int], transaction_id: UUID | None = None, *, is_visible: bool = True
    ) -> list[StoredBatch]:
        """Append batches of these sizes, without telling the readers."""
        batches = []
        for count in counts:
            keys = {offset: f"key-{offset}" for offset in range(self.end_offset, self.end_offset + count)}
            records = [Record(key, str(self.topic.name).encode()) for key in keys.values()]
            payload = encode_batch(records, published_at_ms=1)
            batches.append(StoredBatch(self.end_offset, count, payload))
            self.end_offset += count
            for offset, key in keys.items() if is_visible else ():
                owner = self.consumers[message_hash(key, offset) * len(self.consumers) // KEYSPACE_SIZE]
                if offset not in self.covered:
                    self.expected[owner].append(offset)
        reference = transactions.build_reference(OWNER, transaction_id) if transaction_id else None
        valid = validate_batches(0, [each.payload for each in batches], reference)
        appends.append(self.topic.name, AppendRequest(self.topic.incarnation, valid))
        return batches

    def publish(self, counts: Sequence[int]) -> None:
        tail_cache.add({(self.topic.incarnation, 0): self.store(counts)})

    def notify(self) -> None:
        notifier.fire(segment_key(self.topic.incarnation, 0))

    def step(self) -> None:
        self.loop.call_soon(self.loop.stop)
        self.loop.run_forever()

    def run_until(self, condition: Callable[[], bool]) -> None:
        for _ in range(MAX_LOOP_STEPS):
            self.step()
            if condition():
                return
        pytest.fail("The consumers are stuck.")

    def catch_up(self) -> None:
        self.run_until(lambda: {each.reader.offset for each in self.consumers} == {self.end_offset})
        assert {each: each.received for each in self.expected} == self.expected


MakeGroup = Callable[..., Group]


async def call(function: Callable[..., object], *arguments: object) -> object:
    """Let other tasks run before a query and after it, as a service thread does."""
    await asyncio.sleep(0)
    with blocking():
        result = function(*arguments)
    await asyncio.sleep(0)
    return result


@pytest.fixture
def make_group(monkeypatch: pytest.MonkeyPatch) -> Iterator[MakeGroup]:
    def make(size: int, **options: Any) -> Group:
        runner = asyncio.Runner(loop_factory=asyncio.new_event_loop)
        groups.append(Group(runners.enter_context(runner).get_loop(), size, **options))
        return groups[-1]

    monkeypatch.setattr(delivery, "node", SimpleNamespace(call=call, paused=(), rate_limits=RateLimits(call)))
    monkeypatch.setattr(delivery, "sampler", Sampler())
    # The counts must not depend on the machine's speed.
    monkeypatch.setattr("scalable.utils.budget.Budget.is_spent", False)
    monkeypatch.setattr(dispatcher, "SKIPPED_SECONDS", 3_600)
    groups: list[Group] = []
    with ExitStack() as runners:
        yield make
    for group in groups:
        for consumer in group.expected:
            consumer.dispatcher.close()
    assert tail_cache.size_bytes == 0


@pytest.mark.nightly
def test_backlog_is_read_and_hashed_once(make_group: MakeGroup) -> None:
    groups = [make_group(2), make_group(64)]
    for group in groups:
        for _ in range(2):
            group.store([1] * 1_000)
    assert_flat(groups, Group.catch_up, counts=["statements", "rows", "calls"], rounds=1)


@pytest.mark.nightly
def test_replicated_backlog_is_read_and_filtered_once(make_group: MakeGroup) -> None:
    groups = [make_group(2, replicated=True), make_group(16, replicated=True)]
    for group in groups:
        group.cover(((100, 200),))
        group.store([1] * 1_000)
    assert_flat(groups, Group.catch_up, counts=["rows", "calls"], factor=2, rounds=1)


@pytest.mark.nightly
def test_live_message_wakes_only_its_owner(make_group: MakeGroup) -> None:
    def send(group: Group) -> None:
        for _ in range(10):
            group.publish([1])
            group.catch_up()

    assert_flat([make_group(1), make_group(64)], send, counts=["statements", "calls"], factor=2)


@pytest.mark.nightly
def test_append_on_another_node_is_read_once(make_group: MakeGroup) -> None:
    def send(group: Group) -> None:
        group.store([1])
        group.notify()
        group.catch_up()

    assert_flat([make_group(1), make_group(64)], send, counts=["statements", "rows"])


@pytest.mark.nightly
def test_ranges_without_messages_advance(make_group: MakeGroup, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dispatcher, "SKIPPED_SECONDS", 0)
    group = make_group(8)
    for _ in range(3):
        group.publish([1])
        group.run_until(lambda: all(each.position == group.end_offset for each in group.consumers))


@pytest.mark.nightly
def test_consumer_that_leaves_during_its_read_holds_up_nobody(make_group: MakeGroup) -> None:
    group = make_group(4)
    group.store([1] * 20)
    first = group.consumers.pop(0)
    group.run_until(lambda: not first.reader.stale)
    group.tasks[first].cancel()
    group.expected[first] = []
    group.catch_up()


@pytest.mark.nightly
@pytest.mark.parametrize("cache_bytes", [1, 8_000, 2**20])
@pytest.mark.parametrize(("seed", "replicated"), [(0, False), (1, False), (2, True)])
def test_consumers_at_any_pace_get_exactly_their_messages(
    make_group: MakeGroup,
    monkeypatch: pytest.MonkeyPatch,
    settings: Any,
    cache_bytes: int,
    seed: int,
    replicated: bool,
) -> None:
    settings.SCALABLE_TAIL_CACHE_BYTES = cache_bytes
    monkeypatch.setattr("scalable.node.tail_cache.STRETCH_RECORDS", 16)
    monkeypatch.setattr(dispatcher, "SKIPPED_SECONDS", 0)
    random, group = Random(seed), make_group(8, permits=1, replicated=replicated)
    if replicated:
        group.cover(tuple((first, first + 15) for first in range(0, 1_000, 40)))
    paused, *others = group.consumers
    endings: list[Callable[[], None]] = []
    for _ in range(40 if replicated else 80):
        counts = random.choices([1, 3, 70], [30, 5, 1], k=random.randint(1, 4))
        if (chance := random.random()) < 0.5:
            group.publish(counts)
        elif chance < 0.65:
            end = random.choice([commit, abort])
            group.store(counts, transaction_id := begin(), is_visible=end is commit)
            endings.append(partial(end, transaction_id))
        else:
            group.store(counts)
            if endings:
                endings.pop(0)()
            group.notify()
        random.choice(others).reader.grant(random.choice([1, 30]))
        for _ in range(random.randrange(8)):
            group.step()
        assert tail_cache.size_bytes <= cache_bytes
    for ending in endings:
        ending()
    split(group.topic, 0)
    group.notify()
    for consumer in (*others, paused):
        consumer.reader.grant(PERMITS)
        group.run_until(partial(getattr, consumer, "is_drained"))
    group.catch_up()
