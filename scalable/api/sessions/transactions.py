"""The sessions for transactions and their acknowledgements.

A client begins and ends transactions in a `TransactionSession`. A consumer acknowledges messages within a
transaction through a `ReservationSession`. Such messages are *reserved*: they count as acknowledged once the
transaction commits, and are delivered again if it aborts. The protocol's name for that request is `Hold`.

Each reservation has a *fence*: a number from the delivery, which shows whether the consumer still has the
messages. For a stream, that is the *generation* of the key range, which rises when the range changes its
owner. A *pending* message is one that its key range has passed unacknowledged. Its fence is the consumer's
*member epoch*, which changes when the consumer loses its pending messages.

Transactions and reservations are stored in the database, so both outlive the session that made them.
"""

import asyncio
from collections.abc import Callable, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from scalable.api.sessions.base import Session, Sink, SubscriptionSession
from scalable.api.sessions.lifetime import MAX_CONCURRENT_CALLS, known_error
from scalable.api.sessions.stream.acks import OwnershipVerifier
from scalable.domain.access import Subject
from scalable.domain.errors import FrameInvalid, GenerationSuperseded, ScalableError, SegmentNotOwned
from scalable.domain.names import TopicName, validate_part
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.subscriptions.claimants import derive_client_id, to_claimant
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.domain.transactions import conflict_error, parse_transaction_id
from scalable.metadata.pending import read_member
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.node.runtime import node
from scalable.services import transactions as transaction_service
from scalable.services.subscriptions.lifecycle import OwnershipClaim, find_acknowledging
from scalable.storage.types import TransactionRecord
from scalable.wire.frames import (
    MAX_RANGES,
    Accepted,
    BeginTransaction,
    EndTransaction,
    Frame,
    Hello,
    Hold,
    Redeliver,
    ReservedMessages,
    TransactionStatus,
)

# Begin and end transactions. A transaction outlives its session.


class TransactionSession(Session):
    """Runs requests concurrently, and makes the next one wait while too many are in progress."""

    def __init__(self, sink: Sink, subject: Subject) -> None:
        super().__init__(sink, subject)
        self._slots = asyncio.Semaphore(MAX_CONCURRENT_CALLS)

    async def receive(self, frame: Frame) -> None:
        if isinstance(frame, BeginTransaction | EndTransaction):
            await self._slots.acquire()
            self.spawn(self._respond(frame))

    async def _respond(self, request: BeginTransaction | EndTransaction) -> None:
        """Begin or end a transaction, answer with its state or an error, and free the request's slot."""
        try:
            record = await node.call(self._execute, request)
        except Exception as error:
            self.send_error(known_error(error), request_id=request.request_id)
        else:
            self.sink.push(
                TransactionStatus(
                    request_id=request.request_id,
                    transaction_id=str(record.transaction_id),
                    state=record.state,
                    timeout_seconds=(record.expires_at - record.started_at).total_seconds(),
                    attempt=record.attempt,
                )
            )
        finally:
            self._slots.release()

    def _execute(self, request: BeginTransaction | EndTransaction) -> TransactionRecord:
        if isinstance(request, BeginTransaction):
            return transaction_service.begin(
                subject=self.subject,
                timeout_seconds=request.timeout_seconds,
                label=request.label,
                epoch=request.epoch,
                attempt_key=request.attempt_key,
            )
        end = transaction_service.commit if request.commit else transaction_service.abort
        return end(subject=self.subject, transaction_id=parse_transaction_id(request.transaction_id))


# Store the transactional acknowledgements of a stream or queue consumer


class _Waiting(NamedTuple):
    request: Hold
    on_done: Callable[[Exception | None], None]


class ReservationSession(SubscriptionSession):
    """Stores one group of requests at a time, and answers in order. Reservations outlive the session.

    The requests that arrive during a write form the next group. Concurrent transactions mostly reserve on the
    same cursor, so separate writes would wait for each other's commits.
    """

    subscription: SubscriptionRecord
    restarts = True
    """Whether an abort restarts a stream's delivery. If not, the consumer sends the messages again itself."""
    _ownership: OwnershipVerifier
    _claimant: str
    """Under which a queue has stored the consumer's claims."""

    def __init__(self, sink: Sink, subject: Subject, topic: TopicName, subscription_name: str) -> None:
        super().__init__(sink, subject, topic, subscription_name)
        self._waiting: list[_Waiting] = []
        """The requests that form the next group."""
        self._waiting_ranges = 0
        """The number of offset ranges in `_waiting`."""
        self._has_room = asyncio.Event()
        self._has_room.set()
        self._storing: asyncio.Task[None] | None = None

    async def open(self, hello: Hello) -> None:
        consumer = validate_part(hello.consumer or "", "consumer")
        self.subscription = await node.call(
            find_acknowledging,
            name=self.topic,
            subscription=self.subscription_name,
            incarnation=hello.incarnation,
            subscription_id=hello.joined_subscription_id,
            subject=self.subject,
        )
        self._ownership = OwnershipVerifier(self.subscription, consumer, hello.session_id)
        self._claimant = to_claimant(consumer, derive_client_id(hello.session_id))
        self.follow(self.subscription.incarnation)

    async def receive(self, frame: Frame) -> None:
        """Queue a reservation (`Hold`), or deliver a stream's unacknowledged messages again (`Redeliver`)."""
        if isinstance(frame, Hold):
            try:
                transaction_id = parse_transaction_id(frame.transaction_id)
            except ScalableError:
                await self._flush()  # The earlier responses go first.
                raise
            # A waiting request must be small, but the text of a valid id can have any amount of padding.
            await self.submit(replace(frame, transaction_id=str(transaction_id)), self._respond)
        elif isinstance(frame, Redeliver):
            # A redelivery starts a new generation, which would reject the reservations that still wait.
            await self._flush()

            generations = {
                KeyRange(segment_id, hashes): generation for segment_id, hashes, generation in frame.cursors
            }
            await node.call(
                transaction_service.redeliver_owned,
                subscription=self.subscription,
                consumer=self._ownership.consumer,
                generations=generations,
            )
            self.sink.push(Accepted())

    async def submit(self, request: Hold, on_done: Callable[[Exception | None], None]) -> None:
        """Wait for room in the next group, and add a request. `on_done` gets its error, or None.

        The caller must await one call before it makes the next.
        """
        await self._has_room.wait()
        self._waiting.append(_Waiting(request, on_done))
        self._waiting_ranges += sum(len(messages.ranges) for messages in request.cursors)

        is_full = len(self._waiting) >= transaction_service.MAX_GROUP_RESERVATIONS
        if is_full or self._waiting_ranges >= MAX_RANGES:
            self._has_room.clear()
        if self._storing is None or self._storing.done():
            self._storing = self.spawn_detached(self._store_waiting())

    async def closed(self) -> None:
        await self._flush()

    async def _flush(self) -> None:
        if self._storing is not None:
            await asyncio.wait([self._storing])

    def _respond(self, error: Exception | None) -> None:
        """Answer a `Hold`. An invalid frame or an unexpected error also ends the session."""
        if error is None:
            self.sink.push(Accepted())
        elif isinstance(error, ScalableError) and not isinstance(error, FrameInvalid):
            self.send_error(error)
        elif not self.sink.is_ended:
            self.fail(error)

    async def _store_waiting(self) -> None:
        """Store one group after another until no request waits, and report each request's outcome."""
        while self._waiting:
            group, self._waiting = self._waiting, []
            self._waiting_ranges = 0
            self._has_room.set()

            errors: Sequence[Exception | None]
            try:
                errors = await self._store([waiting.request for waiting in group])
            except Exception as failure:
                errors = [failure] * len(group)

            for waiting, error in zip(group, errors, strict=True):
                waiting.on_done(error)

    async def _store(self, requests: Sequence[Hold]) -> list[ScalableError | None]:
        """Store the requests that pass the ownership check. Return the error of each request, or None."""
        refusals: list[ScalableError | None] = [None] * len(requests)
        if self.subscription.type is SubscriptionType.STREAM:
            refusals = await self._verify_ownership(requests)

        verified_requests = [
            request for request, refusal in zip(requests, refusals, strict=True) if not refusal
        ]
        errors = await node.call(
            transaction_service.add_reservations,
            subject=self.subject,
            subscription=self.subscription,
            requests=verified_requests,
            restarts=self.restarts,
            consumer=self._claimant,
        )

        # `errors` has an item only for each verified request. Merge them with the refusals, in request order.
        remaining_errors = iter(errors)
        return [refusal or next(remaining_errors) for refusal in refusals]

    async def _verify_ownership(self, requests: Sequence[Hold]) -> list[ScalableError | None]:
        """Check that this stream consumer still has the messages that each request wants to reserve.

        Return an item for each request: None if all its fences are current, TransactionConflict if one is
        outdated, or the error that has prevented the check.
        """
        # Each item of `request.cursors` has the messages of one key range.
        all_messages = [messages for request in requests for messages in request.cursors]

        member = None
        if any(messages.is_pending for messages in all_messages):
            member = await node.call(read_member, self.subscription.subscription_id, self._ownership.consumer)

        claims = dict.fromkeys(_claim_of(messages) for messages in all_messages if not messages.is_pending)
        unverified = [
            claim for claim in claims if not self._ownership.is_verified(claim.key, claim.generation)
        ]
        outcomes = dict(zip(unverified, await self._ownership.verify(unverified), strict=True))

        def find_refusal(request: Hold) -> ScalableError | None:
            for messages in request.cursors:
                if messages.is_pending:
                    is_superseded = member is None or messages.fence != member.epoch
                else:
                    # A claim that this session has verified earlier has no outcome, and passes.
                    outcome = outcomes.get(_claim_of(messages))
                    is_superseded = isinstance(outcome, GenerationSuperseded | SegmentNotOwned)
                    if isinstance(outcome, ScalableError) and not is_superseded:
                        return outcome
                if is_superseded:
                    return conflict_error(request.transaction_id, messages.segment_id, "superseded")
            return None

        return [find_refusal(request) for request in requests]


def _claim_of(messages: ReservedMessages) -> OwnershipClaim:
    return OwnershipClaim(KeyRange(messages.segment_id, messages.hashes), messages.fence)
