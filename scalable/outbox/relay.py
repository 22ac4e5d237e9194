"""Give each topic with waiting messages its turn."""

from __future__ import annotations

import time
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from datetime import timedelta
from typing import Self

from django import db
from django.db.models.functions import Now

from scalable.client import TransactionClient
from scalable.client.connection import Urls
from scalable.outbox import OutboxBlocked
from scalable.outbox.models import Topic, find_database, read_backlogs, ready_messages, waiting_topics
from scalable.outbox.publisher import Publisher, describe, logger

THREADS = 4
POLL_SECONDS = 0.2
LEASE_SECONDS = 10.0
TURN_SECONDS = 1.0
IDLE_SECONDS = 60.0
"""How long a topic keeps its producer after its last message."""
DATABASE_RETRY_SECONDS = 1.0


class Relay:
    """Publishes the outbox of one database. Any number of relays may run at once."""

    def __init__(
        self, *, using: str | None = None, url: Urls | None = None, lease_seconds: float = LEASE_SECONDS
    ) -> None:
        self._using, self._url, self._lease = find_database(using), url, timedelta(seconds=lease_seconds)
        self._client = TransactionClient(url)
        self._publishers: dict[str, Publisher] = {}
        self._turns: dict[str, Future[None]] = {}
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
                if not publisher.take_turn(lambda: False, skip_pause=True):
                    time.sleep(POLL_SECONDS)
                elif publisher.has_failed:
                    failed.add(topic)
        if blocked := [each for each in read_backlogs(self._using) if each.parked or each.topic in failed]:
            raise OutboxBlocked(
                "\n".join(f"Cannot publish to {each.topic}. {each.error}" for each in blocked)
            )
        return sum(publisher.published for publisher in self._publishers.values())

    def run(self, *, threads: int = THREADS, poll_seconds: float = POLL_SECONDS) -> None:
        """Publish until `stop` is called, then finish the current batches."""
        self._ready_topics(excluded=set())  # At the start, a wrong or unmigrated database is an error.
        with ThreadPoolExecutor(threads, thread_name_prefix="outbox") as pool:
            while self._turns or not self._is_stopping:
                try:
                    self._schedule(pool)
                except db.Error as error:
                    self._recover(error)
                if self._turns:
                    wait(self._turns.values(), min(poll_seconds, self._renewal_seconds), FIRST_COMPLETED)
                else:
                    time.sleep(poll_seconds)
                for topic in [topic for topic, turn in self._turns.items() if turn.done()]:
                    self._turns.pop(topic).result()

    def stop(self) -> None:
        """Make `run` return. A signal handler may call this."""
        self._is_stopping = True

    @property
    def _renewal_seconds(self) -> float:
        return self._lease.total_seconds() / 4

    def _schedule(self, pool: ThreadPoolExecutor) -> None:
        now = time.monotonic()
        if now - self._renewed_monotonic >= self._renewal_seconds:
            self._renewed_monotonic = now
            for topic, publisher in list(self._publishers.items()):
                if topic in self._turns:
                    publisher.renew_lease()
                elif now - publisher.last_turn_monotonic > IDLE_SECONDS:
                    self._publishers.pop(topic).close()
        if not self._is_stopping and (topics := self._ready_topics(excluded=set(self._turns))):
            unavailable = Topic.objects.using(self._using).filter(available_at__gt=Now())
            for topic in sorted(set(topics).difference(unavailable.values_list("name", flat=True))):
                self._turns[topic] = pool.submit(self._take_turn, self._publisher(topic))

    def _take_turn(self, publisher: Publisher) -> None:
        deadline = time.monotonic() + TURN_SECONDS
        try:
            if not self._is_stopping:
                publisher.take_turn(lambda: not self._is_stopping and time.monotonic() < deadline)
        except db.Error as error:
            self._recover(error)
        finally:
            db.close_old_connections()  # As after a request. This honours CONN_MAX_AGE and pools.

    def _recover(self, error: db.Error) -> None:
        logger.warning("Cannot use the outbox's database. Trying again. %s", describe(error))
        db.connections[self._using].close()
        time.sleep(DATABASE_RETRY_SECONDS)
