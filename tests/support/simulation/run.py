"""Play a scenario, and check what the journal cannot see: progress, joiners and ranges."""

import asyncio
import logging
from collections import Counter, defaultdict
from collections.abc import Callable, Collection
from contextlib import ExitStack
from functools import cache
from math import inf
from random import Random

import pytest

from scalable.domain.keyspace import key_hash, segment_hash
from scalable.domain.ranges import has_offset
from scalable.domain.subscriptions.assignment import Owned
from scalable.domain.subscriptions.key_ranges import message_hash
from scalable.metadata import pending, subscriptions
from scalable.services.subscriptions.reconcile import reconcile_subscription
from scalable.storage.registry import get_storage
from scalable.storage.types import SegmentKey, StoredBatch
from scalable.wire.frames import decode_delivery
from scalable.wire.records.batch import Record, encode_batch
from tests.support.simulation.application import Application
from tests.support.simulation.clock import VirtualLoop
from tests.support.simulation.cluster import GRACE_SECONDS, Cluster, Socket, blocking
from tests.support.simulation.journal import Check, Entry, Journal, Violation
from tests.support.simulation.memory import SUBSCRIPTION
from tests.support.simulation.scenario import Event, Scenario
from tests.support.simulation.stores import MemoryStore, Store

IDLE_SECONDS = 8
"""How long a message that the rule allows may wait while every application is idle."""
JOINER_SECONDS, JOINER_KEYS = 8, 8
"""How long a joiner may be without work while that many keys for each consumer wait."""
DISCONNECTED_SECONDS = 3
RECONNECT_SECONDS = 7
RANGES_PER_CONSUMER = 4
MAX_SECONDS = 5_000
TIGHT_BOUNDS = {
    "scalable.client.worker.waiting.KEY_FRACTION": 1 / 4_096,
    "scalable.domain.subscriptions.pending_messages.MAX_UNSENT_RECORDS": 4,
    "scalable.domain.subscriptions.pending_messages.MAX_CLAIMED_RETRIES": 4,
}


def simulate(
    scenario: Scenario, make_store: Callable[[pytest.MonkeyPatch, int], Store] = MemoryStore
) -> Simulation:
    """Raise the first violation, uncaught exception or logged error, after logging all steps before it."""
    with pytest.MonkeyPatch.context() as patch, ExitStack() as stack:
        simulation = Simulation(scenario, make_store(patch, scenario.segments))
        simulation.cluster.install(patch)
        for name, value in TIGHT_BOUNDS.items() if scenario.has_tight_bounds else ():
            patch.setattr(name, value)
        stack.callback(simulation.loop.shut_down)
        logger, handler = logging.getLogger("scalable"), _ErrorHandler(simulation)
        patch.setattr(logger, "handlers", [handler])
        patch.setattr(logger, "propagate", False)
        stack.callback(handler.setLevel, logging.CRITICAL)
        try:
            simulation.loop.run_until_complete(simulation.run())
        except Exception as error:
            print(*map(_format, simulation.steps), sep="\n")  # noqa: T201 - pytest shows it with the failure
            error.add_note(f"At {simulation.loop.time():.3f} s of {scenario}")
            raise
    return simulation


class _ErrorHandler(logging.Handler):
    def __init__(self, simulation: Simulation) -> None:
        super().__init__(logging.WARNING)
        self._simulation = simulation

    def emit(self, record: logging.LogRecord) -> None:
        self._simulation.trace("log:", record.getMessage())
        if record.levelno >= logging.ERROR:
            self._simulation.loop.errors.append(AssertionError(self.format(record)))


def _format(step: tuple[object, ...]) -> str:
    at, *words, last = step
    if isinstance(last, bytes):
        last = [
            (each.segment_id, each.hashes, each.base_offset, each.positions or each.stored_count)
            for each in decode_delivery(last).batches
        ]
    return " ".join(map(str, [f"{at:.4f}", *words, last]))


class Simulation:
    def __init__(self, scenario: Scenario, store: Store) -> None:
        self.scenario, self.store = scenario, store
        self.loop, self.journal = VirtualLoop(), Journal()
        self.steps: list[tuple[object, ...]] = []
        self.seek_generation = self.most_divided_segments = 0
        # With numbers of its own for the delays, a change to the protocol leaves the workload as it is.
        self._random, self._durations, delays = (Random(f"{scenario.seed}-{each}") for each in range(3))
        self.cluster = Cluster(self.loop, store, delays, scenario.max_delay_seconds)
        self.cluster.on_frame, self.cluster.on_assignment = self._on_frame, self._check_assignment
        self.cluster.on_expired = self._on_expired
        self._layout = subscriptions.read_layout(store.incarnation)
        self._applications: list[Application] = []
        self._ends = [Counter[int]()]
        """The end offsets of the segments after each round of publishing."""
        self._failing: dict[object, bool] = {}
        self._is_outage = True
        self._until_slowest = self._random.randrange(scenario.messages // 2)
        self._sync_cuts = self._most_members = 0
        self._owned: Owned = {}
        self._waits: dict[object, float] = {}

    def trace(self, *words: object) -> None:
        self.steps.append((self.loop.time(), *words))

    def draw_duration(self) -> float:
        self._until_slowest -= 1
        if self._until_slowest == -1:
            return self.scenario.slowest_seconds
        return self.scenario.handler_seconds * self._durations.uniform(0.5, 1.5)

    def is_failing(self, entry: Entry) -> bool:
        is_outage = self._is_outage and self.loop.time() < self.scenario.outage_seconds
        return is_outage and self._failing[entry.key or entry.location]

    async def run(self) -> None:
        scenario = self.scenario
        backlog = round(scenario.messages * scenario.backlog)
        for change in range(scenario.backlog_changes + 1):
            if change:
                self._reshape(2 - change % 2)
            self._publish(backlog // (scenario.backlog_changes + 1))
        for _ in range(scenario.consumers):
            self._join()
        last_at = max([scenario.seconds, *(at for at, _ in scenario.events)]) + 1
        for _ in range(scenario.publish_rounds):
            count = -(-(scenario.messages - backlog) // scenario.publish_rounds)
            self.loop.call_at(self._random.uniform(0, last_at), self._publish, count)
        for at, event in scenario.events:
            self.loop.call_at(at, self._disturb, event)
        while self.loop.time() <= last_at or not self._is_finished():
            await asyncio.sleep(1)
            self._check_progress()
        for application in self._list_live():
            application.stop()
        while not all(each.has_ended for each in self._applications):
            await asyncio.sleep(1)
            self._check_progress()
        self._check_leftovers()

    def _list_live(self) -> list[Application]:
        return [each for each in self._applications if not each.is_stopping]

    @blocking()
    def _list_members(self) -> list[Application]:
        names = {each.name for each in self._applications}
        session_ids = subscriptions.session_ids(self.store.subscription_id, names).values()
        return [each for each in self._applications if each.session_id in session_ids]

    def _has_absent(self) -> bool:
        return any(each.absent_until > self.loop.time() for each in self._list_members() + self._list_live())

    def _is_finished(self) -> bool:
        """An outage can last until the healthy keys have finished, so it must not hold them up."""
        waiting = [each for each in self.journal.entries.values() if each.is_open and not each.holder]
        if all(map(self.is_failing, waiting)):
            self._is_outage = False
        if (
            waiting
            or self._has_absent()
            or any(each.running or each.is_stopping for each in self._list_members())
        ):
            return False
        is_stored = self._read_stored()
        return all(each.holder or is_stored(each) for each in self.journal.entries.values())

    def _read_stored(self) -> Callable[[Entry], bool]:
        """Return a function that tells whether the server has a message's acknowledgement."""
        read = cache(blocking()(lambda key: get_storage().cursors(key, subscription=SUBSCRIPTION)))

        def is_stored(entry: Entry) -> bool:
            segment_id, offset = entry.location
            cursors, hash16 = (
                read(SegmentKey(self.store.incarnation, segment_id)),
                message_hash(entry.key, offset),
            )
            cursor = next(each for each in cursors if each.hashes[0] <= hash16 <= each.hashes[1])
            return offset < cursor.position or has_offset(cursor.acknowledged, offset)

        return is_stored

    # Events

    @blocking()
    def _publish(self, count: int) -> None:
        routed, ends = defaultdict(list), self._ends[-1].copy()
        for _ in range(count):
            key = self.scenario.draw_key(self._random)
            hash16 = segment_hash(key_hash(key or str(self._random.random())))
            routed[self._layout.find_active(hash16).segment_id].append(key)
        for segment_id, keys in routed.items():
            for offset, key in enumerate(keys, ends[segment_id]):
                self.journal.publish(key, (segment_id, offset), self.loop.time())
                self._failing.setdefault(
                    key or (segment_id, offset), self._random.random() < self.scenario.failing
                )
            payload = encode_batch([Record(key, b"") for key in keys], published_at_ms=0)
            self.store.append(segment_id, StoredBatch(ends[segment_id], len(keys), payload))
            ends[segment_id] += len(keys)
            self._wake(segment_id)
        self._ends.append(ends)

    def _wake(self, segment_id: int) -> None:
        self.loop.call_later(self.cluster.draw_delay(), self.cluster.readers.wake, segment_id)

    def _disturb(self, event: Event) -> None:
        if (chosen := self._random.choice(self._list_live())).absent_until > self.loop.time():
            event = "join" if event in ("leave", "crash", "restart", "partition") else event
        self.trace("event:", event, chosen)
        actions: dict[Event, Callable[[], None]] = {
            "join": self._join,
            "leave": chosen.stop,
            "crash": lambda: self._crash(chosen),
            "restart": lambda: self._restart(chosen),
            "cut": lambda: self._cut(chosen),
            "partition": lambda: self._partition(chosen),
            "split": lambda: self._reshape(1),
            "merge": lambda: self._reshape(2),
            "evict": self._evict,
            "seek": self._seek,
        }
        actions[event]()
        if not self._list_live():
            self._join()

    def _join(self, name: str = "", *, after_seconds: float = 0) -> None:
        name = name or f"c{len(self._applications)}"
        self._applications.append(application := Application(self, name))
        self.loop.spawn(application.run(after_seconds), application)

    def _crash(self, application: Application) -> None:
        application.crashed_at, application.absent_until = self.loop.time(), inf
        application.is_stopping = application.has_ended = True
        self.cluster.cut_off(application)
        self.loop.kill(application)
        self.journal.lose(application, self._read_stored())

    def _restart(self, application: Application) -> None:
        """The new process starts after the last frames of the old one, which could take its name back."""
        self._crash(application)
        self._join(application.name, after_seconds=2 * self.scenario.max_delay_seconds)

    def _partition(self, application: Application) -> None:
        """The application runs on without a network, and returns about when its session expires."""
        seconds = GRACE_SECONDS * self._random.uniform(0.7, 1.3)
        application.absent_until = self.loop.time() + seconds + RECONNECT_SECONDS
        self.cluster.cut_off(application)
        self.loop.call_later(seconds, self.cluster.unreachable.remove, application)

    def _on_expired(self, names: Collection[str]) -> None:
        for each in self._list_live():
            if each.name in names and each.absent_until > self.loop.time():
                self.trace("expired:", each)
                self.journal.lose(each, self._read_stored())

    def _cut(self, application: Application) -> None:
        """Cut some sockets now, and one more when the next sync request arrives, which loses its response."""
        self._sync_cuts += 1
        for socket in self.cluster.sockets:
            if socket.owner is application and self._durations.random() < 0.5:
                socket.abort()

    def _on_frame(self, socket: Socket, verb: str, data: object) -> None:
        self.trace(socket.owner, verb, data)
        if self._sync_cuts and isinstance(data, str) and data.startswith('{"type":"sync"'):
            self._sync_cuts -= 1
            socket.abort()

    @blocking()
    def _reshape(self, count: int) -> None:
        active = [each.segment_id for each in self._layout.active]
        chosen = active[self._random.randint(0, max(0, len(active) - count)) :][:count]
        self.store.reshape(chosen)
        self._layout = subscriptions.read_layout(self.store.incarnation)
        self.cluster.notify()
        for segment_id in chosen:
            self._wake(segment_id)

    @blocking()
    def _evict(self) -> None:
        """Delete the oldest messages, as a TTL does."""
        for segment_id, end in self._random.choice(self._ends[-3:]).items():
            get_storage().trim(
                SegmentKey(self.store.incarnation, segment_id), before_offset=end, max_batches=99
            )
            self.trace("evicted:", segment_id, end)
            self._wake(segment_id)
            for offset in range(end):
                self.journal.entries[segment_id, offset].is_evicted = True
        reconcile_subscription(subscription_id=self.store.subscription_id)

    @blocking()
    def _seek(self) -> None:
        self.store.rewind()
        self.journal.rewind()
        self.seek_generation = subscriptions.get(self.store.subscription_id).generation

    # Checks

    def _check_assignment(self) -> None:
        stored = subscriptions.ownerships(self.store.subscription_id)
        before, self._owned = self._owned, stored.owned
        members = {each.name: each for each in self._list_members()}
        self._most_members = max(self._most_members, len(members), 1)
        counts = Counter(key.segment_id for key in stored.owned.keys() - stored.drained_ranges)
        divided = {key.segment_id for key in stored.owned.keys() - stored.drained_ranges if not key.is_whole}
        self.most_divided_segments = max(self.most_divided_segments, len(divided))
        if max(counts.values(), default=0) > RANGES_PER_CONSUMER * self._most_members:
            self.loop.errors.append(
                Violation(Check.RANGE_COUNT, f"{self._most_members} consumers have {counts}")
            )
        for key, each in stored.owned.items():
            if each != before.get(key):
                self.trace("range:", *key, each.owner, each.next_owner, each.generation % 1_000)
            crashed_at = members[each.owner].crashed_at if each.owner else inf
            if self.loop.time() > crashed_at + DISCONNECTED_SECONDS and not any(
                old.contains(key) and before[old].owner == each.owner for old in before
            ):
                self.loop.errors.append(Violation(Check.DISCONNECTED, f"{each.owner} was given {key}"))

    def _check_progress(self) -> None:
        now, live, heads = self.loop.time(), self._list_live(), list(self.journal.list_heads())
        if now > MAX_SECONDS:
            raise Violation(Check.PROGRESS, f"{heads} never finished")
        free = [each for each in heads if not each.holder and each.due_by <= now]
        waits: dict[object, tuple[Check, float]] = {}
        # A consumer that is absent keeps its keys for the grace period.
        if free and not self._has_absent():
            if not any(each.running for each in self._applications):
                waits |= {(each, each.failures): (Check.PROGRESS, IDLE_SECONDS) for each in free}
            if len(free) >= JOINER_KEYS * len(live) and not any(
                it.delays_handovers for it in self._applications
            ):
                waits |= {each: (Check.JOINER, JOINER_SECONDS) for each in live if not each.started}
        self._waits = {each: self._waits.get(each, now) for each in waits}
        for each, (check, seconds) in waits.items():
            if now >= self._waits[each] + seconds:
                raise Violation(check, f"{each} has waited for {seconds} s, although {free} are free")

    @blocking()
    def _check_leftovers(self) -> None:
        is_stored = self._read_stored()
        if left := [each for each in self.journal.entries.values() if not is_stored(each)]:
            raise Violation(Check.LEFTOVER, f"the acknowledgements of {left} were not stored")
        if self._list_members() == [] and (held := pending.count_held(self.store.subscription_id)):
            raise Violation(Check.LEFTOVER, f"{held} keys still have a holder")
