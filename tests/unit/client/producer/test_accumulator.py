"""Simulations of the message accumulator against a model server."""

from collections import Counter, deque
from collections.abc import Callable
from random import Random

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from scalable.client.producer.accumulator import HOME, MessageAccumulator, SendResult
from scalable.client.producer.batches import Batch, BatchLimits, Entry, MessageId, Run
from scalable.client.producer.sequences import SequenceValidator
from scalable.client.producer.validation import MessageLimits, make_entry, make_submitted
from scalable.client.watch import Topology, with_successors
from scalable.domain.errors import BatchTooLarge, ScalableError, SegmentTerminated, StreamBroken, TopicLeased
from scalable.domain.keyspace import key_hash, segment_hash
from scalable.domain.operations import OperationKind
from scalable.wire.frames import SegmentFrame
from tests.support.client.server_model import ModelServer
from tests.support.values import non_null

KEYS = [f"key-{number}" for number in range(24)]


class Simulation:
    """An accumulator and a model server, with an unreliable connection and delayed layout updates."""

    def __init__(self, seed: int, permits: int = 8) -> None:
        self.random = Random(seed)
        self.server = ModelServer()
        self.accumulator = MessageAccumulator(
            BatchLimits(max_records=5, max_bytes=1 << 20, linger_seconds=0.0)
        )
        self.routes = self.server.topology()
        self.accumulator.set_topology(self.routes)
        self.permits = permits
        self.node = HOME
        self.to_server: deque[Batch] = deque()
        self.to_client: deque[tuple[Batch, int | ScalableError]] = deque()
        self.sent: dict[str | None, list[bytes]] = {}
        self.completed: Counter[bytes] = Counter()
        self.successor_hint_rate = self.random.choice([0.0, 0.5, 1.0])
        self.delayed_layouts: list[Topology] = []
        self.now = 0.0
        self.number = 0

    def add(self) -> None:
        key = self.random.choice(KEYS) if self.random.random() < 0.8 else None
        value = str(self.number).encode()
        self.number += 1
        self.sent.setdefault(key, []).append(value)
        hash16 = 0 if key is None else segment_hash(key_hash(key))
        self.accumulator.add([Entry(key=key, value=value, hash16=hash16, added_at=self.now)])

    def take(self) -> None:
        if self.accumulator.in_flight_count < self.permits and (
            batch := next(self.accumulator.take(self.now, self.node), None)
        ):
            self.to_server.append(batch)

    def serve(self) -> None:
        if self.to_server:
            batch = self.to_server.popleft()
            self.to_client.append((batch, self.server.publish(batch)))

    def reply(self) -> None:
        if self.to_client:
            batch, reply = self.to_client.popleft()
            self._record(self._handle_reply(batch, reply))

    def _handle_reply(self, batch: Batch, reply: int | ScalableError) -> list[SendResult]:
        if isinstance(reply, int):
            return self.accumulator.on_receipt(batch.segment_id, batch.request_id, reply, duplicate=reply < 0)
        body = reply.to_json()
        completed = self.accumulator.on_send_error(
            batch.segment_id, batch.request_id, reply.code, body, self.now
        )
        if isinstance(reply, SegmentTerminated) and self.random.random() < self.successor_hint_rate:
            successors = msgspec.convert(reply.successors, list[SegmentFrame])
            self._route_by(with_successors(self.routes, reply.epoch, successors))
        return completed

    def _route_by(self, topology: Topology | None) -> None:
        if topology is not None and topology.epoch >= self.routes.epoch:
            self.routes = topology
            self.accumulator.set_topology(topology)

    def _record(self, outcomes: list[SendResult]) -> None:
        for completed in outcomes:
            assert isinstance(completed.result, MessageId)
            sent = completed.entry
            self.completed.update(sent.values if isinstance(sent, Run) else [non_null(sent.value)])

    def change_layout(self) -> None:
        active = [segment.segment_id for segment in self.server.layout.active]
        if len(active) > 1 and self.random.random() < 0.5:
            at = self.random.randrange(len(active) - 1)
            self.server.change_layout(OperationKind.MERGE, active[at : at + self.random.choice([2, 3])])
        elif len(active) < 8:
            self.server.change_layout(OperationKind.SPLIT, [self.random.choice(active)])

    def update_layout(self) -> None:
        """Deliver a current or stale layout, as the watch would."""
        self.delayed_layouts.append(self.server.topology())
        late = self.random.randrange(len(self.delayed_layouts))
        self._route_by(self.delayed_layouts[late])
        del self.delayed_layouts[: late + 1]

    def disconnect(self) -> None:
        """Drop the connection. The server processes some in-flight batches, but all responses are lost."""
        for _ in range(self.random.randint(0, len(self.to_server))):
            self.serve()
        self.to_server.clear()
        self.to_client.clear()
        self.server.broken.clear()
        self.accumulator.on_connection_lost()

    def finish(self) -> None:
        """Run until every entry has completed, or fail if the accumulator is stuck."""
        self._route_by(self.server.topology())
        for _ in range(20_000):
            self.now += 0.1
            self.take()
            self.serve()
            self.reply()
            if sum(self.completed.values()) == self.number:
                return
        raise AssertionError(f"{self.number - sum(self.completed.values())} entries are stuck")

    def check(self) -> None:
        stored = self.server.stored()
        assert set(stored) == set(self.sent)
        for key, values in self.sent.items():
            if key is None:
                assert sorted(stored[None]) == sorted(values)
            else:
                assert stored[key] == values, key
        assert set(self.completed.values()) <= {1}


STEPS = {
    Simulation.add: 30,
    Simulation.take: 12,
    Simulation.serve: 12,
    Simulation.reply: 12,
    Simulation.change_layout: 2,
    Simulation.update_layout: 2,
    Simulation.disconnect: 1,
}


@settings(max_examples=300, deadline=None)
@given(seed=st.integers(0, 2**32), steps=st.integers(1, 600), max_records=st.integers(1, 5))
def test_no_loss_duplicates_or_reordering(seed: int, steps: int, max_records: int) -> None:
    sim = Simulation(seed)
    sim.server.max_records = max_records
    for step in sim.random.choices(list(STEPS), weights=list(STEPS.values()), k=steps):
        step(sim)
    sim.finish()
    sim.check()


class RoutedSimulation(Simulation):
    """Batch calls among single messages, and segments that move between connections of different speeds."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.links = {HOME: (self.to_server, self.to_client, self.server.broken)}
        self.links["other"] = deque(), deque(), set()

    def add_call(self) -> None:
        pairs = []
        for key in self.random.choices(KEYS, k=self.random.randint(1, 20)):
            pairs.append((key, b"%d" % self.number))
            self.sent.setdefault(key, []).append(pairs[-1][1])
            self.number += 1
        self.accumulator.add(make_submitted(MessageLimits(100, 1_000), None, pairs, SequenceValidator()))

    def move_segments(self) -> None:
        nodes = list(self.links)
        self.accumulator.nodes = {each.segmentId: self.random.choice(nodes) for each in self.routes.active}

    def use(self, node: str) -> None:
        self.node = node
        self.to_server, self.to_client, self.server.broken = self.links[node]

    def take(self) -> None:
        self.use(self.random.choice(list(self.links)))
        super().take()
        if self.to_server and (runs := (batch := self.to_server[-1]).runs):
            # The server reads entries, which must not expand the accumulator's own batch.
            copy = self.to_server[-1] = Batch(batch.segment_id, [], runs)
            copy.request_id, copy.restart = batch.request_id, batch.restart

    def disconnect(self) -> None:
        for node in self.links:
            self.use(node)
            super().disconnect()


@pytest.mark.slow
@settings(max_examples=100, deadline=None)
@given(seed=st.integers(0, 2**32), steps=st.integers(1, 600), max_records=st.integers(3, 6))
def test_order_holds_for_batch_calls_and_moving_segments(seed: int, steps: int, max_records: int) -> None:
    sim = RoutedSimulation(seed)
    sim.server.max_records = max_records
    weights: dict[Callable[..., None], int] = {
        **STEPS,
        Simulation.add: 4,
        RoutedSimulation.add_call: 4,
        RoutedSimulation.move_segments: 4,
    }
    for step in sim.random.choices(list(weights), weights=list(weights.values()), k=steps):
        getattr(sim, step.__name__)()
    sim.finish()
    sim.check()


class ExplicitSequenceSimulation(Simulation):
    """An application that sets sequence ids, crashes and resends its unconfirmed messages."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.log: list[tuple[str | None, bytes, int, int]] = []

    def add(self) -> None:
        key = self.random.choice(KEYS) if self.random.random() < 0.8 else None
        value = str(self.number).encode()
        self.number += 1
        sequence = self.log[-1][2] + self.random.choice([1, 1, 1, 700]) if self.log else 0
        due_ms = self.random.choice([0, 0, 0, 5])
        self.sent.setdefault(key, []).append(value)
        self.log.append((key, value, sequence, due_ms))
        self._put(self.log[-1])

    def _put(self, message: tuple[str | None, bytes, int, int]) -> None:
        key, value, sequence, due_ms = message
        entry = make_entry(MessageLimits(100, 1_000), None, key, value, sequence=sequence)
        entry.added_at, entry.deliver_at_ms = self.now, due_ms
        self.accumulator.add([entry])

    def take(self) -> None:
        super().take()
        if self.to_server:
            assert len({entry.deliver_at_ms for entry in self.to_server[-1].entries}) == 1

    def crash(self) -> None:
        self.disconnect()
        self.accumulator = MessageAccumulator(
            BatchLimits(max_records=5, max_bytes=1 << 20, linger_seconds=0.0)
        )
        self.routes = self.server.topology()
        self.accumulator.set_topology(self.routes)
        for message in self.log:
            if not self.completed[message[1]]:
                self._put(message)


@pytest.mark.slow
@settings(max_examples=300, deadline=None)
@given(seed=st.integers(0, 2**32), steps=st.integers(1, 600), max_records=st.integers(1, 5))
def test_explicit_sequence_ids_survive_crashes(seed: int, steps: int, max_records: int) -> None:
    sim = ExplicitSequenceSimulation(seed)
    sim.server.max_records = max_records
    weights: dict[Callable[..., None], int] = {**STEPS, ExplicitSequenceSimulation.crash: 1}
    for step in sim.random.choices(list(weights), weights=list(weights.values()), k=steps):
        getattr(sim, step.__name__)()
    sim.finish()
    sim.check()


def test_seal_rejects_each_in_flight_batch_once() -> None:
    sim = Simulation(seed=7, permits=64)
    sim.successor_hint_rate = 0.0
    for _ in range(500):
        sim.add()
    for _ in range(64):
        sim.take()
    sim.server.change_layout(OperationKind.SPLIT, [0])
    rejected = 0
    while sim.to_server:
        sim.serve()
        rejected += isinstance(sim.to_client[-1][1], ScalableError)
        sim.reply()
    assert rejected == 64
    assert next(sim.accumulator.take(sim.now), None) is None, "nothing is sent before the new layout is known"
    sim.finish()
    sim.check()


def test_duplicate_receipt_after_seal_is_name_conflict() -> None:
    """A rejected message was never stored, so only another producer can have used its sequence id."""
    sim = Simulation(seed=3)
    sim.add()
    sim.take()
    sim.server.change_layout(OperationKind.SPLIT, [0])
    sim.serve()
    sim.reply()
    sim.update_layout()
    batch = next(sim.accumulator.take(sim.now), None)
    assert batch is not None
    with pytest.raises(StreamBroken):
        sim.accumulator.on_receipt(batch.segment_id, batch.request_id, -1, duplicate=True)


def test_producer_may_repeat_its_own_message_after_a_rejection() -> None:
    sim = Simulation(seed=3)
    sim.server.change_layout(OperationKind.SPLIT, [0])
    sim.update_layout()
    accumulator = sim.accumulator
    accumulator.name_guard.on_opened(-1, has_namesake=False)

    def send_to_both_segments():
        hashes = enumerate([0, 0xFFFF])
        accumulator.add([Entry("k", b"", hash16, sequence=n, explicit_sequence=True) for n, hash16 in hashes])
        return sorted(accumulator.take(1.0), key=lambda batch: batch.first_sequence)

    rejected, stored = send_to_both_segments()
    accumulator.on_receipt(stored.segment_id, stored.request_id, 0)
    accumulator.on_send_error(
        rejected.segment_id, rejected.request_id, "topic_leased", TopicLeased().to_json(), 0.0
    )

    _, repeated = send_to_both_segments()
    (outcome,) = accumulator.on_receipt(repeated.segment_id, repeated.request_id, 0, duplicate=True)
    assert outcome.result.duplicate


def test_merge_lets_no_higher_explicit_id_cover_a_refused_one() -> None:
    sim = Simulation(seed=3)
    sim.server.change_layout(OperationKind.SPLIT, [0])
    sim.update_layout()
    accumulator, failed = sim.accumulator, []
    accumulator.on_refused = lambda _, results: failed.extend(result.entry.sequence for result in results)

    hashes = enumerate([0, 0xFFFF])
    accumulator.add([Entry("k", b"", hash16, sequence=n, explicit_sequence=True) for n, hash16 in hashes])
    refused, in_flight = sorted(accumulator.take(1.0), key=lambda batch: batch.first_sequence)
    accumulator.on_send_error(
        refused.segment_id, refused.request_id, "topic_leased", TopicLeased().to_json(), 0
    )

    sim.server.change_layout(OperationKind.MERGE, [1, 2])
    accumulator.set_topology(sim.server.topology())
    accumulator.on_send_error(in_flight.segment_id, in_flight.request_id, "segment_terminated", {}, 0)

    assert (failed, list(accumulator.take(2.0))) == ([1], [])


def test_uncertain_batch_is_not_retried_after_name_conflict() -> None:
    sim = Simulation(seed=3)
    sim.add()
    sim.accumulator.check_name_conflict(10**6)  # nothing has been sent yet
    sim.take()
    sim.accumulator.on_connection_lost()
    sim.accumulator.check_name_conflict(0)
    with pytest.raises(StreamBroken):
        sim.accumulator.check_name_conflict(1)


@pytest.mark.parametrize("code", ["unavailable", "internal"])
def test_uncertain_group_commit_accepts_duplicate_receipts(code: str) -> None:
    """The server reports the cause of a failed group commit only for the first batch."""
    sim = Simulation(seed=3)
    for _ in range(11):
        sim.add()
    first, second = next(sim.accumulator.take(0.0), None), next(sim.accumulator.take(0.0), None)
    assert first is not None
    assert second is not None
    sim.accumulator.on_send_error(0, first.request_id, code, {"fields": {}}, 0.0)
    sim.accumulator.on_send_error(0, second.request_id, "stream_broken", {"fields": {"problem": code}}, 0.0)
    for batch in (first, second):
        assert next(sim.accumulator.take(60.0), None) is batch
        completed = sim.accumulator.on_receipt(0, batch.request_id, 0, duplicate=True)
        assert [one.entry for one in completed] == batch.entries


@pytest.mark.parametrize("call_size", [1, 200])
def test_batch_starts_with_the_oldest_unsent_message_of_its_segment(call_size: int) -> None:
    sim = Simulation(seed=1)
    sim.server.change_layout(OperationKind.SPLIT, [0])
    sim.update_layout()
    firsts: dict[int, list[int]] = {1: [], 2: []}
    for number in range(200):
        call, index = divmod(number, call_size)
        key = sim.random.choice(KEYS) if number % 10 else None
        hash16 = segment_hash(key_hash(key or ""))
        sim.accumulator.add(
            [Entry(key, b"", hash16, event_time_ms=number, added_at=call, result_index=index)]
        )
        if index == call_size - 1:
            for batch in sim.accumulator.take(call):
                firsts[batch.segment_id].append(batch.entries[0].event_time_ms)
    for numbers in firsts.values():
        assert len(numbers) > 5
        assert numbers == sorted(numbers)


@pytest.mark.parametrize("count", [1, 4])
def test_keyless_messages_are_spread_evenly_in_full_batches(count: int) -> None:
    sim = Simulation(seed=1)
    while len(sim.server.layout.active) < count:
        sim.server.change_layout(OperationKind.SPLIT, [sim.server.layout.active[0].segment_id])
    sim.update_layout()
    for number in range(200):
        sim.accumulator.add([Entry(key=None, value=str(number).encode(), hash16=0)])
    sim.sent[None] = [str(number).encode() for number in range(200)]
    sim.number = 200
    batches = []
    while (batch := next(sim.accumulator.take(0.0), None)) is not None:
        batches.append(batch)
    per_segment = Counter(batch.segment_id for batch in batches)
    assert len(per_segment) == count
    assert max(per_segment.values()) - min(per_segment.values()) <= 1
    assert all(len(batch.entries) == 5 for batch in batches)


def test_oversized_batch_is_split_before_failing() -> None:
    sim = Simulation(seed=3)
    for _ in range(5):
        sim.add()
    body = BatchTooLarge(size_bytes=2, limit_bytes=1).to_json()
    sizes = []
    while (batch := next(sim.accumulator.take(0.0), None)) is not None:
        sizes.append(len(batch.entries))
        failed = sim.accumulator.on_send_error(0, batch.request_id, "batch_too_large", body, 0.0)
        assert [one.entry for one in failed] == (batch.entries if len(batch.entries) == 1 else [])
        assert all(isinstance(one.result, BatchTooLarge) for one in failed)
    assert max(sizes) > 2
    assert sizes.count(1) == 5, "each message is tried alone before it fails"


def test_invalid_batch_does_not_fail_later_batches() -> None:
    sim = Simulation(seed=3)
    for _ in range(11):
        sim.add()
    first, second = next(sim.accumulator.take(0.0), None), next(sim.accumulator.take(0.0), None)
    assert first is not None
    assert second is not None
    body = {"code": "batch_invalid", "fields": {"problem": "malformed"}}
    failed = sim.accumulator.on_send_error(0, first.request_id, "batch_invalid", body, 0.0)
    assert [completed.entry for completed in failed] == first.entries
    assert all(isinstance(completed.result, ScalableError) for completed in failed)
    assert next(sim.accumulator.take(0.0), None) is None, "sending resumes only when nothing is in flight"
    sim.accumulator.on_send_error(0, second.request_id, "stream_broken", {}, 0.0)
    again = next(sim.accumulator.take(0.0), None)
    assert again is second
    assert again.restart


@given(st.lists(st.integers(0, 12), max_size=40))
def test_keyless_spread_does_not_depend_on_timing(bursts: list[int]) -> None:
    sim = Simulation(seed=1)
    for segment_id in range(3):
        sim.server.change_layout(OperationKind.SPLIT, [segment_id])
    sim.update_layout()
    counts = {segment.segmentId: 0 for segment in sim.routes.active}
    for burst in bursts:
        sim.accumulator.add([Entry(None, b"", 0) for _ in range(burst)])
        for batch in list(sim.accumulator.take(0.0)):
            counts[batch.segment_id] += len(batch.entries)
    assert sum(counts.values()) == sum(bursts)
    assert max(counts.values()) - min(counts.values()) <= 5


def test_partial_batch_grows_while_another_is_in_flight() -> None:
    accumulator = Simulation(seed=1).accumulator
    sent: list[Batch] = []
    for now in range(8):
        accumulator.add([Entry("k", b"", 0, added_at=now)])
        sent += accumulator.take(now)
    assert [len(batch.entries) for batch in sent] == [1, 5]
    for batch in sent:
        accumulator.on_receipt(0, batch.request_id, 0)
    assert [len(batch.entries) for batch in accumulator.take(8)] == [2]
