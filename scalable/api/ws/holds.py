"""The holds endpoint: stores the transactional acknowledgements of a stream or queue consumer."""

from scalable.api.ws.core.consumer import TopicSocket
from scalable.api.ws.stream.ownership import OwnershipVerifier
from scalable.domain.access import Permission
from scalable.domain.errors import GenerationSuperseded, ScalableError, SegmentNotOwned
from scalable.domain.names import validate_part
from scalable.domain.subscriptions.assignment import BucketKey, SubscriptionType
from scalable.domain.transactions import conflict_error
from scalable.metadata.subscriptions.subscriptions import SubscriptionRecord
from scalable.node.runtime import node
from scalable.services.subscriptions.lifecycle import OwnershipClaim, find_acknowledging
from scalable.services.transactions import holds
from scalable.wire.frames import Accepted, Frame, Hello, Hold, HoldsClientFrame, Redeliver, decoder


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
                holds.add_holds, subject=self.subject, subscription=self.subscription, request=frame
            )
        elif isinstance(frame, Redeliver):
            await node.call(
                holds.redeliver_owned,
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
