"""Move one topic's messages from the outbox to the server, once. See docs/design/queues.md#the-outbox."""

import logging
import time
from collections.abc import Callable, Generator, Sequence
from concurrent.futures import Executor, Future, wait
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from itertools import accumulate
from typing import Any, TypedDict, TypeVar
from uuid import uuid4

from django import db
from django.db.models import Q, QuerySet
from django.db.models.functions import Now

from scalable.client import Admin, MessageId, Producer, SendTimeout, Transaction, TransactionClient
from scalable.client.interrupts import raise_if_interrupted, suppress_errors
from scalable.client.nodes import Urls
from scalable.domain.errors import (
    BatchInvalid,
    MessageTooLarge,
    ScalableError,
    SchemaIncompatible,
    SchemaInvalid,
    SchemaVersionRequired,
    TransactionAborted,
    TransactionConflict,
    TransactionEpochCommitted,
    TransactionExpired,
    TransactionUnknown,
)
from scalable.outbox.models import Message, Topic, delete_messages, ready_messages

logger = logging.getLogger("scalable.outbox")

FIRST_BATCH_MESSAGES = 8
"""Batches grow gradually. Under a rate limit, a large one would time out and hold up the topic's readers."""
BATCH_MESSAGES = 500
BATCH_BYTES = 1024 * 1024
PATIENCE_SECONDS = 0.1
"""How long a turn keeps its thread while it waits for the server."""
SLOW_BATCH_SECONDS = 2.0
"""A slower batch makes the next one smaller, because the topic's readers wait for an open transaction."""
FIRST_PAUSE_SECONDS = 0.5
MAX_PAUSE_SECONDS = 10.0
UNIX_EPOCH = datetime.fromtimestamp(0, UTC)
OUTCOME_UNKNOWN = (
    "A relay stopped while it committed this message, and the server cannot tell whether it was published. "
    "Look for it in the topic. Then retry or discard it with `manage.py outbox_parked`."
)

T = TypeVar("T")
Steps = Generator[Future[Any], None, T]
"""Work that yields each future for which it must wait. Any thread may resume it when that is done."""
Reserve = Callable[[list[int]], int]
"""Takes the running totals of a batch's bytes, and returns how many of its messages may be sent."""


class Commit(TypedDict):
    """A batch that is complete on the server, and the epochs of the topic's label before and after it."""

    transaction_id: str
    previous_epoch: int
    epoch: int
    message_ids: list[int]


class LeaseLost(Exception):
    """Another relay has taken over the topic."""


class BatchRefused(Exception):
    """The server has refused messages of a batch, which are now parked. The others must be sent again."""


class Publisher:
    """Publishes one topic's messages in turns. One thread at a time may run a turn.

    Attributes:
        published: How many messages it has published.
        has_failed: Whether its last turn failed.
        is_slow: Whether the server made it wait long in its last batch.
        is_sending: Whether it has a batch in progress.
        last_turn_monotonic: When its last turn ended.
    """

    def __init__(
        self, topic: str, *, using: str, url: Urls | None, client: TransactionClient, lease: timedelta
    ) -> None:
        self._topic = topic
        self._using = using
        self._url = url
        self._client = client

        row, _ = Topic.objects.using(using).get_or_create(name=topic)
        self._label = f"outbox-{row.label}"
        self._lease = uuid4()
        self._lease_duration = lease

        self._producer: Producer[bytes] | None = None
        self._versions: dict[tuple[str, str], Future[int]] = {}
        """The registration of each schema, by its type and definition."""
        self._batch_messages = FIRST_BATCH_MESSAGES
        self._pause_seconds = FIRST_PAUSE_SECONDS

        self.published = 0
        self.has_failed = False
        self.last_turn_monotonic = time.monotonic()
        self.is_slow = self.is_sending = False

    @property
    def _row(self) -> QuerySet[Topic]:
        return Topic.objects.using(self._using).filter(name=self._topic)

    @property
    def _leased_row(self) -> QuerySet[Topic]:
        return self._row.filter(lease=self._lease)

    def _messages(self, ids: Sequence[int]) -> QuerySet[Message]:
        return Message.objects.using(self._using).filter(id__in=ids)

    def take_lease(self, *, skip_pause: bool = False) -> bool:
        """Lease the topic for a turn. Return False if it is leased or paused."""
        self._lease = uuid4()
        # A row without a lease, but with a time, is paused.
        is_unused = Q(lease=None) if skip_pause else Q(available_at=None)
        free_row = self._row.filter(Q(available_at__lte=Now()) | is_unused)
        return bool(free_row.update(lease=self._lease, available_at=Now() + self._lease_duration))

    def take_turn(
        self, should_continue: Callable[[], bool], reserve: Reserve, connector: Executor
    ) -> Steps[None]:
        """Publish batches and end the lease. The producer connects in the `connector`.

        A failure is stored in the topic's row and pauses the topic, unless it is a database error.
        """
        self.has_failed = False
        try:
            if interrupted_commit := self._row.get().commit:
                self._finish(interrupted_commit)

            producer = yield from self._connect(connector)
            while messages := self._read_batch(reserve):
                yield from self._register_schemas(messages, connector)
                with suppress(BatchRefused):
                    yield from self._publish_batch(producer, messages)
                if not should_continue():
                    break
        except LeaseLost:
            logger.warning("Another relay has taken over %s", self._topic)
        except Exception as error:
            raise_if_interrupted(error)
            if isinstance(error, db.Error):
                raise
            self._pause(error)
        else:
            self._leased_row.update(lease=None, available_at=None, error="")
        finally:
            self.is_sending = False
            self.last_turn_monotonic = time.monotonic()

    def renew_lease(self) -> bool:
        """Extend the lease of a running turn, or return False if it is lost. Any thread may call this."""
        return bool(self._leased_row.update(available_at=Now() + self._lease_duration))

    def end_lease(self) -> None:
        """Let the next relay continue an interrupted turn at once."""
        with suppress_errors(db.Error):  # If the interrupt has broken the connection, the lease expires.
            self._leased_row.update(lease=None, available_at=None)

    def _pause(self, error: Exception) -> None:
        pause_seconds = self._pause_seconds
        reason = describe(error)
        logger.warning("Cannot publish to %s. Trying again in %g s. %s", self._topic, pause_seconds, reason)

        available_at = Now() + timedelta(seconds=pause_seconds)
        self._leased_row.update(lease=None, available_at=available_at, error=reason)

        self.has_failed = True
        self._pause_seconds = min(2 * pause_seconds, MAX_PAUSE_SECONDS)
        self._batch_messages = 1  # A whole batch may never fit a quota or a rate limit.
        self.close()

    def close(self) -> None:
        """Disconnect the producer. Its unconfirmed messages are in a transaction that will not commit."""
        producer = self._producer
        self._producer = None
        self._versions = {}
        if producer is not None:
            with suppress_errors(Exception):  # `close` repeats the error that stopped the producer.
                producer.close(timeout_seconds=0)

    # Sending

    def _connect(self, connector: Executor) -> Steps[Producer[bytes]]:
        """Return the producer. A new one waits while its namespace is at the limit of connections."""
        if self._producer is None or self._producer.stopped:
            self.close()
            connecting = connector.submit(self._open_producer)
            wait([connecting], PATIENCE_SECONDS)
            yield from self._wait_for([connecting])
            return connecting.result()
        return self._producer

    def _open_producer(self) -> Producer[bytes]:
        # Keep it here, so that `close` finds it even if the turn is interrupted meanwhile.
        self._producer = Producer(self._url, self._topic)
        return self._producer

    def _register_schemas(self, messages: list[Message], connector: Executor) -> Steps[None]:
        """Register the messages' new schemas in order.

        A refusal is remembered for this batch only, where it parks the messages with that schema.
        """
        self.is_sending = True
        self._versions = {
            schema: registration
            for schema, registration in self._versions.items()
            if registration.done() and not registration.exception()
        }

        for message in messages:
            schema = _read_schema(message)
            if schema is not None and schema not in self._versions:
                registration = connector.submit(self._register, *schema)
                self._versions[schema] = registration
                yield from self._wait_for([registration])

    def _register(self, schema_type: str, definition: str) -> int:
        with Admin(self._url) as admin:
            return admin.register_schema(self._topic, schema_type, definition)

    def _wait_for(self, futures: Sequence[Future[Any]]) -> Steps[None]:
        """Give up the thread until all futures are done, and record whether that took long."""
        started_at = time.monotonic()
        try:
            for future in reversed(futures):
                if not future.done():
                    yield future
        except Exception:
            self.close()  # The abort would wait for the receipts.
            raise
        finally:
            self.is_slow = time.monotonic() - started_at > SLOW_BATCH_SECONDS

    def _publish_batch(self, producer: Producer[bytes], messages: list[Message]) -> Steps[None]:
        """Publish the messages in one transaction."""
        self.is_sending = True
        previous_epoch = self._read_epoch() or self._create_label()
        epoch = _next_epoch(previous_epoch)

        # Beginning also aborts the transaction of a killed relay, which would block the topic's readers.
        with self._client.transaction(label=self._label, epoch=epoch) as transaction:
            message_ids = yield from self._send(producer, messages, transaction)
            commit = Commit(
                transaction_id=transaction.transaction_id,
                previous_epoch=previous_epoch,
                epoch=epoch,
                message_ids=message_ids,
            )
            # Record the batch before the commit, so that a later turn can learn the outcome.
            if not self._leased_row.update(commit=commit):
                raise LeaseLost

        self._record(commit, is_published=True)

        next_size = len(messages) // 2 if self.is_slow else max(self._batch_messages, 2 * len(messages))
        self._batch_messages = max(1, min(next_size, BATCH_MESSAGES))
        self._pause_seconds = FIRST_PAUSE_SECONDS

    def _read_batch(self, reserve: Reserve) -> list[Message]:
        """Return the next messages that fit in a batch and in the relay's room. Read their sizes first."""
        candidates = ready_messages(self._using, self._topic).values_list("id", "size_bytes")
        sizes_by_id = dict(candidates[: self._batch_messages])

        running_totals = list(accumulate(sizes_by_id.values()))
        fitting_totals = [total_bytes for total_bytes in running_totals if total_bytes <= BATCH_BYTES]
        count = reserve(fitting_totals or running_totals[:1])  # A larger message is a batch of its own.

        ids = list(sizes_by_id)[:count]
        return list(self._messages(ids).order_by("id"))

    def _send(
        self, producer: Producer[bytes], messages: list[Message], transaction: Transaction
    ) -> Steps[list[int]]:
        """Store the messages in the transaction, except those that must be parked. Return their ids."""
        receipts: dict[int, Future[MessageId]] = {}
        parked_keys: set[str] = set()

        for message in messages:
            if message.key in parked_keys:
                continue
            try:
                if schema := _read_schema(message):
                    message.schema_version = self._versions[schema].result()
                receipts[message.id] = _submit(producer, message, transaction)
            except (MessageTooLarge, BatchInvalid, SchemaIncompatible, SchemaInvalid) as error:
                self._park([message.id], describe(error))
                if message.key is not None:
                    parked_keys.add(message.key)

        # Keep the thread for a moment. If the receipts take longer, wait for them without it.
        with suppress(SendTimeout):
            producer.flush(PATIENCE_SECONDS)
        yield from self._wait_for(list(receipts.values()))

        self._park_unversioned(messages, receipts)
        transaction.flush()
        return list(receipts)

    def _park_unversioned(self, messages: list[Message], receipts: dict[int, Future[MessageId]]) -> None:
        """Park the values that lack a schema version, and raise BatchRefused if there are any."""
        refused_ids = [
            message.id
            for message in messages
            if message.id in receipts
            and message.value is not None  # A null value only shared the refused batch.
            and isinstance(receipts[message.id].exception(), SchemaVersionRequired)
        ]
        if refused_ids:
            self._park(refused_ids, describe(SchemaVersionRequired()))
            raise BatchRefused

    def _park(self, ids: list[int], reason: str) -> None:
        self._messages(ids).update(parked_because=reason)
        logger.error(
            "Parking the messages %s of %s, and others with their keys. %s", ids, self._topic, reason
        )

    # Outcomes

    def _finish(self, commit: Commit) -> None:
        """Complete the batch of an interrupted turn, or learn how it ended. A commit is safe to repeat."""
        is_published: bool | None = True
        try:
            self._client.join(commit["transaction_id"]).commit()
        except TransactionAborted, TransactionConflict, TransactionExpired:
            is_published = False
        except TransactionUnknown:  # The server keeps a label much longer than a transaction.
            outcomes_by_epoch = {commit["epoch"]: True, commit["previous_epoch"]: False}
            is_published = outcomes_by_epoch.get(self._read_epoch())
        self._record(commit, is_published=is_published)

    def _record(self, commit: Commit, *, is_published: bool | None) -> None:
        """Delete a published batch, or park one whose outcome is unknown. This is safe to repeat.

        Each statement commits alone. A relay that stalled in a transaction would block its successor.
        """
        if is_published:
            self.published += delete_messages(self._using, commit["message_ids"])
        elif is_published is None and self.renew_lease():
            self._park(commit["message_ids"], OUTCOME_UNKNOWN)

        if not self._leased_row.update(commit=None, error=""):
            raise LeaseLost

    def _read_epoch(self) -> int:
        """Return the last epoch that the label committed, or 0 if the server does not have the label."""
        try:
            self._client.begin(label=self._label, epoch=0).abort()
        except TransactionEpochCommitted as error:
            return error.committed_epoch
        return 0

    def _create_label(self) -> int:
        """Commit an empty transaction. A missing label then always means that the server has lost it."""
        epoch = _next_epoch(0)
        self._client.begin(label=self._label, epoch=epoch).commit()
        return epoch


def _next_epoch(previous: int) -> int:
    """Use the time, so that a label which the server has lost does not repeat its epochs."""
    return max(previous + 1, time.time_ns() // 1_000)


def _read_schema(message: Message) -> tuple[str, str] | None:
    if not message.schema_type:
        return None
    return message.schema_type, message.schema_definition or ""


def _submit(producer: Producer[bytes], message: Message, transaction: Transaction) -> Future[MessageId]:
    due_ms = message.deliver_at_ms
    return producer.submit(
        message.key,
        None if message.value is None else bytes(message.value),
        properties=message.properties or None,
        event_time_ms=message.event_time_ms,
        deliver_at=UNIX_EPOCH + timedelta(milliseconds=due_ms) if due_ms else None,
        schema_version=message.schema_version,
        transaction=transaction,
    )


def describe(error: Exception) -> str:
    if isinstance(error, ScalableError):
        return f"{error.code}: {error.reason} {error.hint}".strip()
    return f"{type(error).__name__}: {error}"
