"""The scenario that every stream processing engine must pass: count flights by the hour while a topic scales.

The job under test reads the topic from its start. It counts the messages in tumbling windows of `WINDOW_MS`
by their departure, with a watermark that is `MAX_DELAY_MS` behind. A value is JSON with `departure_ms`, and a
`number` that counts the messages from 0. The departure is also the event time, unless `event_times` is false.
The splits and merges need a Celery worker.

    with FlightWindows(node.url, node.admin_token) as scenario:
        scenario.write_backlog()
        job = start_job(scenario.topic)
        scenario.run_live(job.closed_windows, restart=job.kill_and_restore)
"""

import json
import time
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from datetime import datetime
from functools import cache, partial
from typing import NamedTuple, Self

from launch.demo.streams import read_flights
from scalable.client import Admin, OutgoingMessage, Producer, TransactionClient
from scalable.domain.keyspace import HashRange, key_hash, segment_hash
from tests.support.waiting import wait_until

WINDOW_MS = 3_600_000
MAX_DELAY_MS = WINDOW_MS
"""An hour's flights are in no particular order."""
HOT_KEY = "hot"
"""Replaces the tail number of every second flight."""
IDLE_RANGE = HashRange(0xC000, 0xFFFF)
"""Gets flights for a few hours only. It is empty in the backlog, and silent again at the end."""
STEP_HOURS = 6
TIMEOUT_SECONDS = 300

ClosedWindows = Callable[[], Iterable[tuple[int, int]]]
"""Returns the (start in Unix milliseconds, count) of each window so far. A restored job may repeat some."""


class Flight(NamedTuple):
    key: str
    departure_ms: int
    origin: str

    def to_json(self, number: int) -> str:
        return json.dumps({"number": number, "departure_ms": self.departure_ms, "origin": self.origin})


@cache
def _flights_by_hour() -> list[list[Flight]]:
    hours: dict[int, list[Flight]] = {}
    for event in read_flights(5_000):
        row = json.loads(event.value)
        hour_ms = int(datetime.fromisoformat(row["time_hour"]).timestamp()) * 1000
        key = event.key if event.key and event.number % 2 else HOT_KEY
        hours.setdefault(hour_ms, []).append(Flight(key, hour_ms + row["minute"] * 60_000, row["origin"]))
    return list(hours.values())


class FlightWindows:
    """Creates the topic, writes the flights and judges the job. `sent` has the flights by their `number`."""

    def __init__(self, url: str, token: str, topic: str = "flights", *, event_times: bool = True) -> None:
        self.topic = topic
        self._event_times = event_times
        self.sent: list[Flight] = []
        self._hours = iter(_flights_by_hour())
        with ExitStack() as stack:
            self._admin = stack.enter_context(Admin(url, token))
            self._admin.create_topic(topic)
            self._open_producer: Callable[[], Producer] = partial(Producer, url, topic, token)
            self._transactions = stack.enter_context(TransactionClient(url, token))
            self._clients = stack.pop_all()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self._clients.close()

    def write_backlog(self) -> None:
        """Write through three splits and two merges, which leave segments 8 and 6. The latter is idle.

        The flights are loaded in bulk, so one segment stores many hours before the next stores the first.
        """
        for segment_id in (0, 1, 2):
            self._load()
            self._admin.split(self.topic, segment_id)
        for segment_ids in ((4, 5), (3, 7)):
            self._load()
            self._admin.merge(self.topic, segment_ids)
        self._load()

    def run_live(
        self,
        closed: ClosedWindows,
        *,
        restart: Callable[[], object] = lambda: None,
        transaction_seconds: float = 3,
    ) -> None:
        """Keep writing and scaling while the job runs, and check its windows after each step.

        Args:
            closed: The job's results. It should raise if the job has failed.
            restart: Kills the job and restores it. It is called once, during a split.
            transaction_seconds: How long a transaction stays open after later flights were stored. The job
                must have the time to read those and to move its watermark, or it could not go wrong.
        """
        self.wait_for_windows(closed)

        self._admin.split(self.topic, 8)
        self._send()
        self._send_around_transactions(transaction_seconds)
        self.wait_for_windows(closed)

        self._send()
        self._admin.split(self.topic, 9, wait=False)
        restart()
        self.wait_for_windows(closed)  # No new message helps the restored job to its watermark.
        wait_until(lambda: "12" in self._admin.get_positions(self.topic)["segments"], "the split")

        self._send(to_idle_range=True)
        self._admin.merge(self.topic, (12, 10))
        self._send()
        self.wait_for_windows(closed)

    def true_counts(self) -> dict[int, int]:
        """Return the count of every window by its start, including those that are still open."""
        return Counter(flight.departure_ms - flight.departure_ms % WINDOW_MS for flight in self.sent)

    def wait_for_windows(self, closed: ClosedWindows) -> None:
        """Wait for all windows that the flights so far must close. Fail as soon as a count is wrong."""
        counts = self.true_counts()
        due = {start for start in counts if start + WINDOW_MS + MAX_DELAY_MS < max(counts)}

        def are_closed() -> bool:
            windows = list(closed())
            wrong = [(start, count, counts[start]) for start, count in windows if count != counts[start]]
            assert not wrong, f"Wrong windows, as (start, count, true count): {wrong}"
            return due <= {start for start, _ in windows}

        wait_until(are_closed, f"{len(due)} windows to close", timeout_seconds=TIMEOUT_SECONDS)

    def _send_around_transactions(self, open_seconds: float) -> None:
        """Block the hot key's segment with two transactions while the others move on. One of them aborts."""
        flight = self.sent[-1]._replace(key=HOT_KEY)
        time_ms = self._event_time_ms(flight)
        committed, aborted = (self._transactions.begin(timeout_seconds=TIMEOUT_SECONDS) for _ in range(2))
        with self._open_producer() as producer:
            for transaction, value in ((committed, self._record(flight)), (aborted, flight.to_json(-1))):
                producer.send(HOT_KEY, value, event_time_ms=time_ms, transaction=transaction)
        self._send()
        time.sleep(open_seconds)
        aborted.abort()
        committed.commit()

    def _send(self, *, to_idle_range: bool = False) -> None:
        with self._open_producer() as producer:  # The windows would wait a minute for an open one.
            for _ in range(STEP_HOURS):
                producer.send_batch(self._next_hour(to_idle_range=to_idle_range))

    def _load(self) -> None:
        with self._open_producer() as producer:
            producer.send_batch([message for _ in range(STEP_HOURS) for message in self._next_hour()])

    def _next_hour(self, *, to_idle_range: bool = False) -> list[OutgoingMessage]:
        return [
            OutgoingMessage(flight.key, self._record(flight), event_time_ms=self._event_time_ms(flight))
            for flight in next(self._hours)
            if to_idle_range or not IDLE_RANGE.contains(segment_hash(key_hash(flight.key)))
        ]

    def _event_time_ms(self, flight: Flight) -> int:
        return flight.departure_ms if self._event_times else 0

    def _record(self, flight: Flight) -> str:
        self.sent.append(flight)
        return flight.to_json(len(self.sent) - 1)
