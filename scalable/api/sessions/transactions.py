"""The sessions for transactions and their acknowledgements."""

import asyncio

from scalable.api.sessions.base import Session, Sink, SubscriptionSession
from scalable.api.sessions.lifetime import MAX_CONCURRENT_CALLS, known_error
from scalable.api.sessions.stream.acks import OwnershipVerifier
from scalable.domain.access import Subject
from scalable.domain.errors import GenerationSuperseded, ScalableError, SegmentNotOwned
from scalable.domain.names import validate_part
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.domain.transactions import conflict_error, parse_transaction_id
from scalable.metadata.pending import read_member
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.node.runtime import node
from scalable.services import transactions as transaction_service
from scalable.services.subscriptions.lifecycle import OwnershipClaim, find_acknowledging
from scalable.storage.types import TransactionRecord
from scalable.wire.frames import (
    Accepted,
    BeginTransaction,
    EndTransaction,
    Frame,
    Hello,
    Hold,
    Redeliver,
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


class ReservationSession(SubscriptionSession):
    """Handles one request at a time. Reservations outlive the session."""

    subscription: SubscriptionRecord
    restarts = True
    """False if the consumer itself sends a stream's messages again after an abort."""
    _ownership: OwnershipVerifier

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
        self.follow(self.subscription.incarnation)

    async def receive(self, frame: Frame) -> None:
        if isinstance(frame, Hold):
            if self.subscription.type is SubscriptionType.STREAM:
                await self._verify_ownership(frame)
            await node.call(
                transaction_service.add_reservations,
                subject=self.subject,
                subscription=self.subscription,
                request=frame,
                restarts=self.restarts,
            )
        elif isinstance(frame, Redeliver):
            await node.call(
                transaction_service.redeliver_owned,
                subscription=self.subscription,
                consumer=self._ownership.consumer,
                generations={KeyRange(*entry[:2]): entry[2] for entry in frame.cursors},
            )
        self.sink.push(Accepted())

    async def _verify_ownership(self, frame: Hold) -> None:
        """Raise TransactionConflict unless the messages are still with this consumer.

        The fence of a pending message is the member epoch. That of any other is the generation of its range.
        """
        if pending := [each for each in frame.cursors if each.is_pending]:
            member = await node.call(read_member, self.subscription.subscription_id, self._ownership.consumer)
            if member is None or any(each.fence != member.epoch for each in pending):
                raise conflict_error(frame.transaction_id, pending[0].segment_id, "superseded")
        claims = [
            OwnershipClaim(key, each.fence)
            for each in frame.cursors
            if not each.is_pending
            and not self._ownership.is_verified(key := KeyRange(each.segment_id, each.hashes), each.fence)
        ]
        for outcome in await self._ownership.verify(claims):
            if isinstance(outcome, GenerationSuperseded | SegmentNotOwned):
                raise conflict_error(frame.transaction_id, outcome.segment_id, "superseded")
            if isinstance(outcome, ScalableError):
                raise outcome
