"""Give each topic with waiting messages its turn."""

from __future__ import annotations

import time
from collections import Counter
from concurrent.futures import FIRST_COMPLETED, Executor, Future, ThreadPoolExecutor, wait
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any, Self

from django import db
from django.db.models.functions import Now

from scalable.client import TransactionClient
from scalable.client.connection import Urls
from scalable.outbox import OutboxBlocked
from scalable.outbox.models import (
    find_database,
    read_backlogs,
    ready_messages,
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
MAX_TURNS, MAX_TURN_BYTES = 128, 10 * 1024 * 1024
"""For all turns together. A node stops reading from a role that has 16 MiB of batches waiting."""


@dataclass
class Turn:
    """A turn in progress. Its `future` is either a step in a thread, or what it awaits from the server."""

    publisher: Publisher
    steps: Steps[None]
    is_healthy: bool
    was_slow: bool
    first_message_bytes: int
    future: Future[Any] = field(init=False)
    waiting_since: float | None = None

    @property
    def size_bytes(self) -> int:
        return self.publisher.batch_bytes or self.first_message_bytes


class Relay:
    """Publishes the outbox of one database. Any number of relays may run at once."""

    def __init__(
        self, *, using: str | None = None, url: Urls | None = None, lease_seconds: float = LEASE_SECONDS
    ) -> None:
        self._using, self._url, self._lease = find_database(using), url, timedelta(seconds=lease_seconds)
        self._client = TransactionClient(url)
        self._publishers: dict[str, Publisher] = {}
        self._turns: dict[str, Turn] = {}
        self._renewed_monotonic = 0.0
        self._is_stopping = False

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        for publisher in self._publishers.values():
            publisher.close()
        self._client.close()

    def _publisher(self, topic: str) -> Publisher:
        if topic not in self._publishers:
            self._publishers[topic] = Publisher(
                topic, using=self._using, url=self._url, client=self._client, lease=self._lease
            )
        return self._publishers[topic]

    def _ready_topics(self, *, excluded: set[str]) -> list[str]:
        waiting = [topic for topic in waiting_topics(self._using) if topic not in excluded]
        return [topic for topic in waiting if ready_messages(self._using, topic).exists()]

    def drain(self) -> int:
        """Publish in this thread until only blocked messages remain. See `scalable.outbox.drain`."""
        failed: set[str] = set()
        while topics := self._ready_topics(excluded=failed):
            for topic in topics:
                publisher = self._publisher(topic)
                if not publisher.take_lease(skip_pause=True):
                    time.sleep(POLL_SECONDS)
                    continue
                for future in publisher.take_turn(lambda: False):
                    wait([future])
                if publisher.has_failed:
                    failed.add(topic)
        if blocked := [each for each in read_backlogs(self._using) if each.parked or each.topic in failed]:
            raise OutboxBlocked(
                "\n".join(f"Cannot publish to {each.topic}. {each.error}" for each in blocked)
            )
        return sum(publisher.published for publisher in self._publishers.values())

    def run(self, *, threads: int = THREADS, poll_seconds: float = POLL_SECONDS) -> None:
        """Publish until `stop` is called, then finish the current batches."""
        waiting_topics(self._using)  # At the start, a wrong or unmigrated database is an error.
        with (
            ThreadPoolExecutor(MAX_TURNS, thread_name_prefix="outbox-connect") as connector,
            ThreadPoolExecutor(threads, thread_name_prefix="outbox") as pool,
        ):
            while self._turns or not self._is_stopping:
                try:
                    waiting = waiting_topics(self._using)
                    self._maintain(set(waiting))
                    if waiting and not self._is_stopping:
                        self._start_turns(waiting, pool, connector, threads)
                except db.Error as error:
                    self._recover(error)
                if futures := [turn.future for turn in self._turns.values()]:
                    wait(futures, min(poll_seconds, self._renewal_seconds), FIRST_COMPLETED)
                else:
                    time.sleep(poll_seconds)
                self._advance_turns(pool)

    def stop(self) -> None:
        """Make `run` return. A signal handler may call this."""
        self._is_stopping = True

    @property
    def _renewal_seconds(self) -> float:
        return self._lease.total_seconds() / 4

    def _maintain(self, waiting: set[str]) -> None:
        """Renew the leases of the turns, and close idle producers."""
        now = time.monotonic()
        if now - self._renewed_monotonic >= self._renewal_seconds:
            self._renewed_monotonic = now
            for topic, publisher in list(self._publishers.items()):
                if topic in self._turns:
                    publisher.renew_lease()
                elif now - publisher.last_turn_monotonic > IDLE_SECONDS:
                    publisher.close()
                    if topic not in waiting:
                        del self._publishers[topic]

    def _start_turns(self, waiting: list[str], pool: Executor, connector: Executor, threads: int) -> None:
        """Fill the free threads, and keep half of them for healthy topics. See docs/design/outbox.md."""
        rows = waiting_topic_rows(self._using).values_list("name", flat=True)
        available = set(waiting).difference(self._turns, rows.filter(available_at__gt=Now()))
        slow = {topic for topic, publisher in self._publishers.items() if publisher.is_slow}
        healthy = set(rows.filter(error="")) - slow
        last_turns = {topic: publisher.last_turn_monotonic for topic, publisher in self._publishers.items()}
        by_namespace = Counter(map(_namespace, self._turns))
        by_health = Counter(turn.is_healthy for turn in self._turns.values() if turn.waiting_since is None)
        for topic in sorted(
            available, key=lambda each: (by_namespace[_namespace(each)], last_turns.get(each, 0))
        ):
            if by_health.total() >= threads:
                return
            is_healthy = topic in healthy
            has_thread = is_healthy or by_health[False] < threads / 2
            if not has_thread or by_namespace[_namespace(topic)] >= threads:
                continue
            if (size_bytes := self._find_room(topic, pool, is_slow=topic in slow)) is not None:
                publisher = self._publisher(topic)
                steps = self._take_turn(publisher, connector)
                self._turns[topic] = Turn(publisher, steps, is_healthy, topic in slow, size_bytes)
                self._resume(self._turns[topic], pool)
                by_namespace[_namespace(topic)] += 1
                by_health[is_healthy] += 1

    def _find_room(self, topic: str, pool: Executor, *, is_slow: bool) -> int | None:
        """Return the size of the topic's next message, if it has one and a turn for it fits now."""
        turns = self._turns.values()
        slow_bytes = [turn.size_bytes for turn in turns if turn.was_slow]
        if is_slow and (len(slow_bytes) >= MAX_TURNS / 2 or sum(slow_bytes) >= MAX_TURN_BYTES / 4):
            return None
        sizes = ready_messages(self._using, topic).values_list("size_bytes", flat=True)
        size_bytes: int | None = sizes.first()
        if size_bytes is None or not turns:
            return size_bytes
        if len(turns) < MAX_TURNS and sum(turn.size_bytes for turn in turns) + size_bytes <= MAX_TURN_BYTES:
            return size_bytes
        if not is_slow:
            self._abort_overdue_turn(pool)
        return None

    def _abort_overdue_turn(self, pool: Executor) -> None:
        before = time.monotonic() - SLOW_BATCH_SECONDS
        sending = (turn for turn in self._turns.values() if turn.publisher.batch_bytes)
        if overdue := [turn for turn in sending if turn.waiting_since and turn.waiting_since < before]:
            error = TimeoutError("The batch gave way to other topics. Check the topic's rate limits.")
            self._resume(max(overdue, key=lambda turn: turn.size_bytes), pool, error)

    def _advance_turns(self, pool: Executor) -> None:
        for topic, turn in list(self._turns.items()):
            if not turn.future.done():
                continue
            if turn.waiting_since is not None:
                self._resume(turn, pool)
            elif awaited := turn.future.result():
                turn.future, turn.waiting_since = awaited, time.monotonic()
            else:
                del self._turns[topic]

    def _resume(self, turn: Turn, pool: Executor, failure: Exception | None = None) -> None:
        turn.future, turn.waiting_since = pool.submit(self._run_step, turn.steps, failure), None

    # The pool's threads

    def _take_turn(self, publisher: Publisher, connector: Executor) -> Steps[None]:
        deadline = time.monotonic() + TURN_SECONDS
        if publisher.take_lease():
            yield from publisher.take_turn(
                lambda: not self._is_stopping and time.monotonic() < deadline, connector
            )

    def _run_step(self, steps: Steps[None], failure: Exception | None) -> Future[Any] | None:
        """Return what the turn waits for next, or None if it has ended."""
        try:
            return next(steps) if failure is None else steps.throw(failure)
        except StopIteration:
            return None
        except db.Error as error:
            self._recover(error)
            return None
        finally:
            db.close_old_connections()  # As after a request. This honours CONN_MAX_AGE and pools.

    def _recover(self, error: db.Error) -> None:
        logger.warning("Cannot use the outbox's database. Trying again. %s", describe(error))
        db.connections[self._using].close()
        time.sleep(DATABASE_RETRY_SECONDS)


def _namespace(topic: str) -> str:
    return topic.rpartition("/")[0]
