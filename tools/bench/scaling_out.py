"""An application that falls behind with one consumer, catches up with many, and shrinks again."""

import random
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import accumulate
from threading import Event
from time import perf_counter
from typing import NamedTuple, Protocol

from tools.bench.messages import STAMP, MessageSource

KEY_COUNT = 1_000
MESSAGES_PER_SECOND = 500
HANDLER_SECONDS = 0.02
CAUGHT_UP_MESSAGES = 2_000
CONSUMERS = 16
REMAINING_CONSUMERS = 2
SEND_INTERVAL_SECONDS = 0.02
POLL_SECONDS = 0.05
SHRUNK_SECONDS = 2.0
BUSY_WINDOW_SECONDS = 1.0
STALL_SECONDS = 30.0

Send = Callable[[str, bytes], object]
Handler = Callable[[bytes], None]


class System(Protocol):
    """A broker with one of its clients."""

    name: str

    def topic(self) -> AbstractContextManager[str]:
        """Create a topic, and delete it afterwards."""

    def producer(self, topic: str) -> AbstractContextManager[Send]:
        """Yield a function that sends without waiting. Flush at the end."""

    def consume(self, topic: str, handle: Handler, stopping: Event) -> None:
        """Connect, handle and acknowledge one message at a time until `stopping` is set, and close."""


@dataclass(frozen=True, kw_only=True)
class Load:
    """`skew` is the exponent of the keys' Zipf distribution. `limit_seconds` bounds the time to catch up."""

    alone_seconds: float = 20.0
    limit_seconds: float = 120.0
    skew: float = 0.0


class Call(NamedTuple):
    """One call of a handler."""

    started: float
    ended: float
    consumer: int
    key: int
    number: int


class Faults(NamedTuple):
    """A message is reordered if it starts after a later one of its key, or before an earlier one ends."""

    missing: int
    repeated: int
    reordered: int


def count_faults(calls: Sequence[Call], sent: int) -> Faults:
    latest_call_by_key: dict[int, Call] = {}
    reordered = 0
    for call in sorted(calls):
        previous = latest_call_by_key.get(call.key)
        if previous is not None and (call.number < previous.number or call.started < previous.ended):
            reordered += 1
        latest_call_by_key[call.key] = call

    unique_count = len({call.number for call in calls})
    return Faults(missing=sent - unique_count, repeated=len(calls) - unique_count, reordered=reordered)


@dataclass(frozen=True)
class Outcome:
    calls: Sequence[Call]
    joined_at: float
    catch_up_seconds: float
    has_caught_up: bool
    faults: Faults

    def count_busy(self, after_seconds: float) -> int:
        """Count the consumers at work this long after the join, or when they caught up if that is earlier."""
        end = self.joined_at + min(after_seconds, self.catch_up_seconds)
        return len({call.consumer for call in self.calls if end - BUSY_WINDOW_SECONDS < call.started <= end})


class Application:
    """A thread for the producer and for each consumer. The backlog is what was sent and not yet handled."""

    def __init__(self, system: System, topic: str, load: Load) -> None:
        self._system = system
        self._topic = topic
        self._load = load
        self._source = MessageSource()
        self._handler_seconds = HANDLER_SECONDS

        self._calls: list[Call] = []
        self._handled: set[int] = set()

        self._threads = ThreadPoolExecutor(CONSUMERS + 1)
        self._futures: list[Future[None]] = []

    @property
    def _backlog(self) -> int:
        return self._source.count - len(self._handled)

    def run(self) -> Outcome:
        load = self._load
        with self._threads, self._running(self._consumer(0)), ExitStack() as remaining:
            with self._system.producer(self._topic) as send, self._running(partial(self._produce, send)):
                self._wait(load.alone_seconds)
                joined_at = perf_counter()

                lasting_consumers = map(self._consumer, range(1, REMAINING_CONSUMERS))
                temporary_consumers = map(self._consumer, range(REMAINING_CONSUMERS, CONSUMERS))
                remaining.enter_context(self._running(*lasting_consumers))
                with self._running(*temporary_consumers):
                    has_caught_up = self._wait(
                        load.limit_seconds, until=lambda: self._backlog < CAUGHT_UP_MESSAGES
                    )
                    catch_up_seconds = perf_counter() - joined_at
                self._wait(SHRUNK_SECONDS)

            self._handler_seconds = 0  # Otherwise the check for missing messages would take minutes.
            while self._backlog and self._wait_for_progress():
                pass

        faults = count_faults(self._calls, self._source.count)
        return Outcome(self._calls, joined_at, catch_up_seconds, has_caught_up, faults)

    @contextmanager
    def _running(self, *clients: Callable[[Event], None]) -> Iterator[None]:
        stopping = Event()
        futures = [self._threads.submit(client, stopping) for client in clients]
        self._futures += futures

        try:
            yield
        finally:
            stopping.set()

        for future in futures:
            future.result()

    def _wait(self, seconds: float, until: Callable[[], bool] = lambda: False) -> bool:
        """Return whether the condition became true in time. Raise the error of any client."""
        deadline = perf_counter() + seconds
        while not until():
            if perf_counter() > deadline:
                return False
            for future in filter(Future.done, self._futures):
                future.result()
            time.sleep(POLL_SECONDS)
        return True

    def _wait_for_progress(self) -> bool:
        backlog_before = max(self._backlog, 1)
        return self._wait(STALL_SECONDS, until=lambda: self._backlog < backlog_before)

    def _produce(self, send: Send, stopping: Event) -> None:
        chance = random.Random(0)
        keys = range(KEY_COUNT)
        weights = list(accumulate((key + 1) ** -self._load.skew for key in keys))

        started = perf_counter()
        while not stopping.wait(SEND_INTERVAL_SECONDS):
            due_count = round((perf_counter() - started) * MESSAGES_PER_SECOND)
            for key in chance.choices(keys, cum_weights=weights, k=due_count - self._source.count):
                send(*self._source.one(key))

    def _consumer(self, index: int) -> Callable[[Event], None]:
        def handle(value: bytes) -> None:
            started = perf_counter()
            _, key, number, _ = STAMP.unpack_from(value)
            time.sleep(self._handler_seconds)
            self._calls.append(Call(started, perf_counter(), index, key, number))
            self._handled.add(number)

        return partial(self._system.consume, self._topic, handle)
