"""Verify that a consumer owns the segments that it attaches or acknowledges.

The generation alone proves nothing, because another consumer could know it.
"""

from collections.abc import Sequence

from scalable.domain.errors import ScalableError
from scalable.domain.subscriptions.assignment import BucketKey
from scalable.metadata.subscriptions.subscriptions import SubscriptionRecord
from scalable.node.runtime import node
from scalable.services.subscriptions import lifecycle as subscriptions
from scalable.services.subscriptions.lifecycle import OwnershipClaim, ReadPosition

MAX_VERIFIED = 65_536


class OwnershipVerifier:
    """Remembers one socket's successful checks. Fencing by generation catches later changes of owner."""

    def __init__(self, subscription: SubscriptionRecord, consumer: str, session_id: str) -> None:
        self.subscription, self.consumer, self._session_id = subscription, consumer, session_id
        self._verified: dict[BucketKey, int] = {}

    def is_verified(self, key: BucketKey, generation: int) -> bool:
        return self._verified.get(key) == generation

    def forget(self, key: BucketKey) -> None:
        self._verified.pop(key, None)

    async def verify(self, claims: Sequence[OwnershipClaim]) -> Sequence[ReadPosition | ScalableError]:
        """Check the claims in the database. Return the read position or the error of each."""
        if not claims:
            return []
        try:
            outcomes = await node.call(
                subscriptions.verify_ownership,
                subscription=self.subscription,
                consumer=self.consumer,
                session_id=self._session_id,
                claims=claims,
            )
        except ScalableError as error:
            return [error] * len(claims)
        if len(self._verified) >= MAX_VERIFIED:
            self._verified.clear()
        for claim, outcome in zip(claims, outcomes, strict=True):
            if isinstance(outcome, ReadPosition):
                self._verified[claim.key] = claim.generation
        return outcomes

    async def verify_session(self) -> None:
        """Raise SessionSuperseded if another session has taken the consumer's name."""
        if self._session_id:
            subscription_id = self.subscription.subscription_id
            await node.call(subscriptions.verify_session, subscription_id, self.consumer, self._session_id)
