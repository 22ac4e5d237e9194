"""Record who reads a topic's messages, at most once per role, topic and hour.

A topic that is created again is another topic, so its readers are recorded again. For an attached topic, the
mirror's incarnation counts.
"""

import threading
from dataclasses import replace
from datetime import timedelta
from time import monotonic
from typing import NamedTuple

from cachetools import LRUCache
from django.db import transaction

from scalable.domain.access import READ_ACTION, Subject
from scalable.domain.errors import TopicNotFound
from scalable.domain.names import TopicName
from scalable.metadata import audit as audit_metadata
from scalable.metadata.audit import ActorReads
from scalable.metadata.clock import database_now, milliseconds
from scalable.metadata.identity import read_display_names
from scalable.metadata.subscriptions import get_incarnation
from scalable.services.audit import ANONYMOUS_ACTOR, DONE
from scalable.utils import log_context

PERIOD = timedelta(hours=1)
"""An event stands for all reads of its role and topic for this long."""
LISTED_PERIOD = timedelta(days=30)
MAX_REMEMBERED = 50_000
CONSUME_OPERATION = "consume"
MASKED_OPERATION = "inspectMessages"
"""Its event does not stand for a later read of whole messages."""
STORE_SECONDS = 1.0


class Reader(NamedTuple):
    actor: str
    token_id: str
    address: str

    @classmethod
    def connected_as(cls, subject: Subject) -> Reader:
        """Describe the client of the connection in the log context."""
        return cls(subject.role, subject.token_id, log_context.current().address)


class RecordedReads:
    """The events that this process knows of. Forgetting one costs a query, and adds no event."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._covered_until: LRUCache[tuple[str, int, bool], float] = LRUCache(MAX_REMEMBERED)

    def covers(self, actor: str, incarnation: int, *, is_masked: bool = False) -> bool:
        with self._lock:
            covered_until = self._covered_until.get((actor, incarnation, is_masked))
        return covered_until is not None and monotonic() < covered_until

    def add(self, actor: str, incarnation: int, *, remaining: timedelta, is_masked: bool = False) -> None:
        with self._lock:
            self._covered_until[actor, incarnation, is_masked] = monotonic() + remaining.total_seconds()

    def clear(self) -> None:
        with self._lock:
            self._covered_until.clear()


recorded = RecordedReads()


def record_read(*, name: TopicName, operation: str) -> None:
    """Record that the caller in the log context has read a topic. This charges no audit budget.

    Call it after the read, so that a missing topic adds no event. Withhold the messages if it raises.
    """
    context = log_context.current()
    reader = Reader(context.actor or ANONYMOUS_ACTOR, context.token_id, context.address)
    _record(reader, name, get_incarnation(name), operation=operation, request_id=context.request_id)


def _record(
    reader: Reader, name: TopicName, incarnation: int, *, operation: str, request_id: str = ""
) -> None:
    actor = reader.actor
    is_masked = operation == MASKED_OPERATION
    if recorded.covers(actor, incarnation, is_masked=is_masked):
        return

    with transaction.atomic():
        audit_metadata.lock_reads(actor, name)
        now = database_now()
        recorded_at = audit_metadata.find_last_read(
            actor,
            name,
            incarnation,
            since=now - PERIOD,
            until=now,
            ignored_operation=None if is_masked else MASKED_OPERATION,
        )

        if recorded_at is None:
            recorded_at = now
            audit_metadata.insert(
                actor=actor,
                action=READ_ACTION,
                target=str(name),
                before=None,
                after={"operation": operation},
                request_id=request_id,
                outcome=DONE,
                address=reader.address,
                token_id=reader.token_id,
            )

    recorded.add(actor, incarnation, remaining=recorded_at + PERIOD - now, is_masked=is_masked)


class NotedDeliveries:
    """Collects the reads of connected consumers. A task of the node records them, so no delivery waits."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._unrecorded: dict[tuple[str, int], tuple[Reader, TopicName]] = {}

    def note(self, reader: Reader, name: TopicName, incarnation: int) -> None:
        """Every delivery calls this, so it leaves all checks to `store`."""
        with self._lock:
            self._unrecorded[reader.actor, incarnation] = reader, name

    def store(self) -> None:
        """Record the noted reads. Those after a failure stay for the next call."""
        with self._lock:
            unrecorded = dict(self._unrecorded)

        for (actor, incarnation), (reader, name) in unrecorded.items():
            if not recorded.covers(actor, incarnation) and not _is_replaced(name, incarnation):
                _record(reader, name, incarnation, operation=CONSUME_OPERATION)
            with self._lock:
                self._unrecorded.pop((actor, incarnation), None)


deliveries = NotedDeliveries()


def _is_replaced(name: TopicName, incarnation: int) -> bool:
    """An event has only the topic's name, so it would count for a newer topic of that name."""
    try:
        return get_incarnation(name) != incarnation
    except TopicNotFound:
        return False


def list_reads(*, name: TopicName, from_ms: int | None, limit: int, offset: int = 0) -> list[ActorReads]:
    """Return who has read a topic, by default within `LISTED_PERIOD`. Raises TopicNotFound."""
    if from_ms is None:
        from_ms = milliseconds(database_now() - LISTED_PERIOD)

    listed = audit_metadata.list_reads(
        name, get_incarnation(name), from_ms=from_ms, limit=limit, offset=offset
    )
    names = read_display_names(reads.actor for reads in listed)
    return [replace(reads, actor_name=names.get(reads.actor)) for reads in listed]
