"""Give each topic with waiting messages its turn."""

import threading
import time
from collections import Counter
from concurrent.futures import FIRST_COMPLETED, Executor, Future, ThreadPoolExecutor, wait
from contextlib import ExitStack
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from typing import Any, Self

from django import db
from django.db.models.functions import Now

from scalable.client import TransactionClient
from scalable.client.nodes import Urls
from scalable.outbox import OutboxBlocked
from scalable.outbox.connections import Connections
from scalable.outbox.models import (
    find_database,
    read_backlogs,
    ready_messages,
    repeat_on_conflict,
    waiting_topic_rows,
    waiting_topics,
)
from scalable.outbox.publisher import SLOW_BATCH_SECONDS, Publisher, Steps, describe, logger

THREADS = 4
POLL_SECONDS = 0.2
LEASE_SECONDS = 10.0
TURN_SECONDS = 1.0
IDLE_SECONDS = 60.0
"""How long a topic keeps its producer after its last message."""
DATABASE_RETRY_SECONDS = 1.0
MAX_TURNS = 128
MAX_TURN_BYTES = 10 * 1024 * 1024
"""Both limits are for all turns together. A node stops reading from a role with 16 MiB of batches waiting."""


@dataclass
class Turn:
    """A turn in progress. Its `future` is either a step in a thread, or what it awaits from the server."""

    publisher: Publisher
    steps: Steps[None]
    is_healthy: bool
    was_slow: bool
    size_bytes: int
    """Its share of MAX_TURN_BYTES: the size of its first message, and then of each batch."""
    future: Future[Any] = field(init=False)
    waiting_since: float | None = None
    """Set while the turn waits for the server, and has no thread."""
    gave_way: bool = False
    """Whether the relay aborted its batch to make room for other topics."""


class Relay:
    """Publishes the outbox of one database. Any number of relays may run at once."""

    def __init__(
        self, *, using: str | None = None, url: Urls | None = None, lease_seconds: float = LEASE_SECONDS
    ) -> None:
        self._using = find_database(using)
        self._url = url
        self._lease = timedelta(seconds=lease_seconds)
        self._client = TransactionClient(url)

        self._publishers: dict[str, Publisher] = {}
        self._turns: dict[str, Turn] = {}
        self._room_lock = threading.Lock()
        self._pool: Executor | None = None
        """Runs the steps of the turns. `drain` has none, because it must see its caller's transaction."""

        self._published = 0
        self._renewed_monotonic = 0.0
        self._is_stopping = False
        self._connections = Connections(self._using)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        # These run in reverse order, and all of them run even after an interrupt.
        with ExitStack() as closing:
            closing.callback(self._client.close)
            for turn in self._turns.values():
                closing.callback(turn.publisher.end_lease)
                closing.callback(turn.steps.close)
            for publisher in self._publishers.values():
                closing.callback(publisher.close)

    def _publisher(self, topic: str) -> Publisher:
        if topic not in self._publishers:
            self._publishers[topic] = Publisher(
                topic, using=self._using, url=self._url, client=self._client, lease=self._lease
            )
        return self._publishers[topic]

    def _ready_topics(self, *, excluded: set[str]) -> list[str]:
        topics = [topic for topic in waiting_topics(self._using) if topic not in excluded]
        return [topic for topic in topics if ready_messages(self._using, topic).exists()]

    def drain(self) -> int:
        """Publish in this thread until only blocked messages remain. See `scalable.outbox.drain`."""
        failed_topics: set[str] = set()
        with ThreadPoolExecutor(MAX_TURNS, thread_name_prefix="outbox-connect") as connector:
            while True:
                topics = self._ready_topics(excluded=failed_topics)
                if not topics and not self._turns:
                    break
                self._maintain(set(topics))
                self._start_turns(topics, connector, THREADS)
                failed_topics.update(self._advance_turns(POLL_SECONDS))

        problems = [
            f"Cannot publish to {backlog.topic}. {backlog.error}"
            for backlog in read_backlogs(self._using)
            if backlog.parked or backlog.topic in failed_topics
        ]
        if problems:
            raise OutboxBlocked("\n".join(problems))
        return self._published + sum(publisher.published for publisher in self._publishers.values())

    def run(self, *, threads: int = THREADS, poll_seconds: float = POLL_SECONDS) -> None:
        """Publish until `stop` is called, then finish the current batches."""
        waiting_topics(self._using)  # At the start, a wrong or unmigrated database is an error.

        with (
            ThreadPoolExecutor(MAX_TURNS, thread_name_prefix="outbox-connect") as connector,
            ThreadPoolExecutor(threads, thread_name_prefix="outbox") as self._pool,
            db.connections[self._using].execute_wrapper(repeat_on_conflict),
        ):
            while self._turns or not self._is_stopping:
                try:
                    self._connections.require_writable()
                    topics = waiting_topics(self._using)
                    self._maintain(set(topics))
                    if topics and not self._is_stopping:
                        self._start_turns(topics, connector, threads)
                except db.Error as error:
                    self._recover(error)
                self._advance_turns(poll_seconds)

    def stop(self) -> None:
        """Make `run` return. A signal handler may call this."""
        self._is_stopping = True

    @property
    def _renewal_seconds(self) -> float:
        return self._lease.total_seconds() / 4

    def _maintain(self, topics_with_messages: set[str]) -> None:
        """Renew the leases of the turns, and close idle producers."""
        now = time.monotonic()
        if now - self._renewed_monotonic < self._renewal_seconds:
            return
        self._renewed_monotonic = now

        for topic, publisher in list(self._publishers.items()):
            if topic in self._turns:
                publisher.renew_lease()
            elif now - publisher.last_turn_monotonic > IDLE_SECONDS:
                publisher.close()
                if topic not in topics_with_messages:
                    self._published += self._publishers.pop(topic).published

    def _start_turns(self, topics: list[str], connector: Executor, threads: int) -> None:
        """Fill the free threads, and keep half of them for healthy topics. See docs/design/queues.md."""
        names = waiting_topic_rows(self._using).values_list("name", flat=True)
        unavailable_topics = names.filter(available_at__gt=Now())
        if self._pool is None:  # `drain` respects the leases of other relays, but waits for no pause.
            unavailable_topics = unavailable_topics.exclude(lease=None)
        available_topics = set(topics).difference(self._turns, unavailable_topics)

        slow_topics = {topic for topic, publisher in self._publishers.items() if publisher.is_slow}
        healthy_topics = set(names.filter(error="")) - slow_topics

        last_turns = {topic: publisher.last_turn_monotonic for topic, publisher in self._publishers.items()}
        turns_by_namespace = Counter(map(_namespace, self._turns))
        threads_by_health = Counter(
            turn.is_healthy for turn in self._turns.values() if turn.waiting_since is None
        )

        def priority(topic: str) -> tuple[int, float]:
            return turns_by_namespace[_namespace(topic)], last_turns.get(topic, 0)

        for topic in sorted(available_topics, key=priority):
            if threads_by_health.total() >= threads:
                return

            namespace = _namespace(topic)
            is_healthy = topic in healthy_topics
            has_thread = is_healthy or threads_by_health[False] < threads / 2
            if not has_thread or turns_by_namespace[namespace] >= threads:
                continue

            if self._start_turn(topic, connector, is_healthy=is_healthy, is_slow=topic in slow_topics):
                turns_by_namespace[namespace] += 1
                threads_by_health[is_healthy] += 1

    def _start_turn(self, topic: str, connector: Executor, *, is_healthy: bool, is_slow: bool) -> bool:
        """Start a topic's turn. Return False if the topic has no message, or there is no room for it now."""
        slow_turns = [turn for turn in self._turns.values() if turn.was_slow]
        slow_bytes = sum(turn.size_bytes for turn in slow_turns)
        is_slow_share_full = len(slow_turns) >= MAX_TURNS / 2 or slow_bytes >= MAX_TURN_BYTES / 4
        if is_slow and is_slow_share_full:
            return False

        size_bytes = ready_messages(self._using, topic).values_list("size_bytes", flat=True).first()
        if size_bytes is None:
            return False
        turn = Turn(
            self._publisher(topic), self._take_turn(topic, connector), is_healthy, is_slow, size_bytes
        )

        with self._room_lock:
            has_room = len(self._turns) < MAX_TURNS and size_bytes <= self._free_bytes
            fits = has_room or not self._turns  # A lone turn may exceed the limit.
            if fits:
                self._turns[topic] = turn

        if fits:
            self._resume(turn)
        elif not is_slow:
            self._abort_overdue_turn()
        return fits

    @property
    def _free_bytes(self) -> int:
        return max(0, MAX_TURN_BYTES - sum(turn.size_bytes for turn in self._turns.values()))

    def _abort_overdue_turn(self) -> None:
        """Make room by failing the largest batch that has waited too long for the server, if there is one."""
        overdue_before = time.monotonic() - SLOW_BATCH_SECONDS
        overdue_turns = [
            turn
            for turn in self._turns.values()
            if turn.publisher.is_sending and turn.waiting_since and turn.waiting_since < overdue_before
        ]
        if not overdue_turns:
            return

        largest_turn = max(overdue_turns, key=lambda turn: turn.size_bytes)
        largest_turn.gave_way = True
        error = TimeoutError("The batch gave way to other topics. Check the topic's rate limits.")
        self._resume(largest_turn, error)

    def _advance_turns(self, poll_seconds: float) -> list[str]:
        """Wait until a turn can continue. Return the topics whose turns have ended with their own failure."""
        if futures := [turn.future for turn in self._turns.values()]:
            wait(futures, min(poll_seconds, self._renewal_seconds), FIRST_COMPLETED)
        else:
            time.sleep(poll_seconds)

        failed_topics = []
        for topic, turn in list(self._turns.items()):
            if not turn.future.done():
                continue
            if turn.waiting_since is not None:  # The server has answered.
                self._resume(turn)
            elif awaited := turn.future.result():  # A step has ended, and the turn waits for the server.
                turn.future = awaited
                turn.waiting_since = time.monotonic()
            else:  # The turn has ended.
                with self._room_lock:
                    del self._turns[topic]
                if turn.publisher.has_failed and not turn.gave_way:
                    failed_topics.append(topic)
        return failed_topics

    def _resume(self, turn: Turn, failure: Exception | None = None) -> None:
        """Run the turn's next step, or raise `failure` at the point where the turn waits."""
        turn.waiting_since = None
        if self._pool is None:
            turn.future = Future()
            turn.future.set_result(_step(turn.steps, failure))
        else:
            turn.future = self._pool.submit(self._run_step, turn.steps, failure)

    # The pool's threads

    def _take_turn(self, topic: str, connector: Executor) -> Steps[None]:
        turn = self._turns[topic]
        deadline = time.monotonic() + TURN_SECONDS
        if turn.publisher.take_lease(skip_pause=self._pool is None):
            yield from turn.publisher.take_turn(
                lambda: not self._is_stopping and time.monotonic() < deadline,
                partial(self._reserve, turn),
                connector,
            )

    def _reserve(self, turn: Turn, totals: list[int]) -> int:
        """Take room for a turn's next batch in place of its last one. See `Reserve` for the arguments."""
        with self._room_lock:
            room_bytes = turn.size_bytes + self._free_bytes
            fitting_totals = [total for total in totals if total <= room_bytes]
            turn.size_bytes = max(fitting_totals, default=0)
        return len(fitting_totals)

    def _run_step(self, steps: Steps[None], failure: Exception | None) -> Future[Any] | None:
        try:
            self._connections.close_if_outdated()
            with db.connections[self._using].execute_wrapper(repeat_on_conflict):
                return _step(steps, failure)
        except db.Error as error:
            self._recover(error)
            return None
        finally:
            db.close_old_connections()  # As after a request. This honours CONN_MAX_AGE and pools.

    def _recover(self, error: db.Error) -> None:
        logger.warning("Cannot use the outbox's database. Trying again. %s", describe(error))
        self._connections.replace_all()
        time.sleep(DATABASE_RETRY_SECONDS)


def _step(steps: Steps[None], failure: Exception | None) -> Future[Any] | None:
    """Return what the turn waits for next, or None if it has ended."""
    try:
        return next(steps) if failure is None else steps.throw(failure)
    except StopIteration:
        return None


def _namespace(topic: str) -> str:
    return topic.rpartition("/")[0]
