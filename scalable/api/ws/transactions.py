"""The endpoints for transactions and their acknowledgements."""

import asyncio

from scalable.api.core.errors import internal_error
from scalable.api.ws.core.consumer import MAX_CONCURRENT_CALLS, DataSocket, TopicSocket
from scalable.api.ws.stream.acks import OwnershipVerifier
from scalable.domain.access import Permission
from scalable.domain.errors import GenerationSuperseded, ScalableError, SegmentNotOwned
from scalable.domain.names import validate_part
from scalable.domain.subscriptions.assignment import BucketKey, SubscriptionType
from scalable.domain.transactions import conflict_error, parse_transaction_id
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
    HoldsClientFrame,
    Redeliver,
    TransactionClientFrame,
    TransactionStatus,
    decoder,
)

# Begin and end transactions without the cost of an HTTP request. A transaction outlives its socket.


class TransactionSocket(DataSocket):
    """Runs requests concurrently, and stops reading while too many are in progress."""

    permission = Permission.AUTHENTICATED
    frames = decoder(TransactionClientFrame)

    def __init__(self) -> None:
        super().__init__()
        self._slots = asyncio.Semaphore(MAX_CONCURRENT_CALLS)

    def parse_path(self) -> None:
        """Do nothing, because the path has no parameters."""

    async def opened(self, hello: Hello) -> None:
        self.welcome()

    async def frame_received(self, frame: Frame) -> None:
        if isinstance(frame, BeginTransaction | EndTransaction):
            await self._slots.acquire()
            self.spawn(self._respond(frame))

    async def _respond(self, request: BeginTransaction | EndTransaction) -> None:
        try:
            record = await node.call(self._execute, request)
        except Exception as error:
            known = error if isinstance(error, ScalableError) else internal_error(error)
            self.send_error(known, request_id=request.request_id)
        else:
            self.push(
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


# The holds endpoint: stores the transactional acknowledgements of a stream or queue consumer


class HoldsSocket(TopicSocket):
    """Handles one request at a time. Holds outlive the socket."""

    permission = Permission.CONSUME
    frames = decoder(HoldsClientFrame)
    subscription: SubscriptionRecord
    _ownership: OwnershipVerifier

    async def opened(self, hello: Hello) -> None:
        consumer = validate_part(hello.consumer or "", "consumer")
        self.subscription = await node.call(
            find_acknowledging,
            name=self.topic,
            subscription=self.scope["url_route"]["kwargs"]["subscription"],
            incarnation=hello.incarnation,
            subscription_id=hello.joined_subscription_id,
        )
        self._ownership = OwnershipVerifier(self.subscription, consumer, hello.session_id)
        self.follow(self.subscription.incarnation)
        self.welcome(
            incarnation=self.subscription.incarnation, subscription_id=self.subscription.subscription_id
        )

    async def frame_received(self, frame: Frame) -> None:
        if isinstance(frame, Hold):
            if self.subscription.type is SubscriptionType.STREAM:
                await self._verify_ownership(frame)
            await node.call(
                transaction_service.add_holds,
                subject=self.subject,
                subscription=self.subscription,
                request=frame,
            )
        elif isinstance(frame, Redeliver):
            await node.call(
                transaction_service.redeliver_owned,
                subscription=self.subscription,
                consumer=self._ownership.consumer,
                generations={BucketKey(*entry[:2]): entry[2] for entry in frame.cursors},
            )
        self.push(Accepted())

    async def _verify_ownership(self, frame: Hold) -> None:
        claims = [
            OwnershipClaim(key, each.fence)
            for each in frame.cursors
            if not self._ownership.is_verified(key := BucketKey(each.segment_id, each.bucket), each.fence)
        ]
        for outcome in await self._ownership.verify(claims):
            if isinstance(outcome, GenerationSuperseded | SegmentNotOwned):
                raise conflict_error(frame.transaction_id, outcome.segment_id, "superseded")
            if isinstance(outcome, ScalableError):
                raise outcome
