"""Verify a stream consumer's ownership, and store its acknowledgements.

An acknowledgement moves the cursor of one key range. It names the range's *generation*, which rises with each
change of owner, so the database rejects the acknowledgements of a former owner. Another consumer could know
the current generation too. A session therefore *verifies* once per range and generation that it is the owner.

A *key range* is the part of a segment's keys that one consumer reads, and its *cursor* is its stored
position. An `Ack` covers all offsets below its `position`, and the individual offsets in its `ranges`. Those
are ranges of offsets, not key ranges.

Invariants:

* One write runs at a time. Acknowledgements that arrive meanwhile are merged per range, and form the next.
* The consumer gets a confirmation only after the commit.
* Storing an acknowledgement twice does no harm, so a write that was cancelled is repeated.

Example: while position 10 of a range is being written, the consumer sends positions 20 and 30. It gets a
confirmation of 10, and after the next write one of 30.
"""

import asyncio
from collections.abc import Callable, Sequence

import msgspec

from scalable.api.core.errors import internal_error
from scalable.domain.errors import (
    FrameInvalid,
    ScalableError,
)
from scalable.domain.ranges import merge_ranges
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.node.cursor_writer import Lane
from scalable.node.runtime import node
from scalable.services.messages import streams
from scalable.services.subscriptions import lifecycle as subscriptions
from scalable.services.subscriptions.lifecycle import OwnershipClaim, ReadPosition
from scalable.services.subscriptions.reconcile import reconcile_subscription
from scalable.wire.frames import Ack, Acked, Confirmations, Frame
from scalable.wire.frames.consume import MAX_GROUPED_FRAMES

MAX_VERIFIED = 65_536
"""How many successful checks a session remembers. Forgetting one only costs another query."""


class OwnershipVerifier:
    """Checks that a session's consumer owns its key ranges, and remembers the successful checks.

    A remembered check is safe after a change of owner, because the database then rejects the old generation.
    """

    def __init__(self, subscription: SubscriptionRecord, consumer: str, session_id: str) -> None:
        self.subscription = subscription
        self.consumer = consumer
        self._session_id = session_id
        self._verified: dict[KeyRange, int] = {}
        """The generation in which the consumer was found to own each range."""

    def is_verified(self, key: KeyRange, generation: int) -> bool:
        return self._verified.get(key) == generation

    def forget(self, key: KeyRange) -> None:
        self._verified.pop(key, None)

    async def verify(self, claims: Sequence[OwnershipClaim]) -> Sequence[ReadPosition | ScalableError]:
        """Check in the database that the consumer owns each claim's key range in the claim's generation.

        Return an item for each claim: the position at which to start reading, or the error.
        """
        if not claims:
            return []

        try:
            outcomes = await node.coalesced.grouped.call(
                self.subscription.incarnation,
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


MAX_WAITING_ACKS = 4_096
"""With this many key ranges to write, the session flushes before it takes another frame."""
MAX_WAITING_RANGES = 16_384
"""The same limit for the offset ranges in the acknowledgement of a single key range."""


class Acknowledgements:
    """A consumer's unwritten acknowledgements. `send_error` is called for each one that fails."""

    def __init__(
        self,
        ownership: OwnershipVerifier,
        *,
        push: Callable[[Frame], None],
        send_error: Callable[[Ack, ScalableError], None],
    ) -> None:
        self._subscription = ownership.subscription
        self._ownership = ownership
        self._push = push
        self._reject = send_error

        self._waiting: dict[KeyRange, Ack] = {}
        """The merged acknowledgements for the next flush."""
        self._unconfirmed: list[Ack] = []
        """The acknowledgements that a flush has taken, but not yet answered."""
        self._has_unwritten = asyncio.Event()
        self._writing = asyncio.Lock()

    async def add(self, ack: Ack) -> None:
        """Queue an acknowledgement, flushing first if the buffer is full. Raises FrameInvalid.

        It is merged with the waiting acknowledgement of the same key range, or replaces that acknowledgement
        if their generations differ.
        """
        if self._subscription.type is SubscriptionType.CHECKPOINT:
            raise FrameInvalid(problem="a CHECKPOINT group must commit checkpoints instead of acknowledging")

        key_range = KeyRange(ack.segment_id, ack.hashes)
        if not self._has_capacity(key_range):
            await self.flush()

        previous = self._waiting.get(key_range)
        if previous is not None and previous.generation == ack.generation:
            ack = _merged(previous, ack)
        self._waiting[key_range] = ack
        self._has_unwritten.set()

    def _has_capacity(self, key_range: KeyRange) -> bool:
        previous = self._waiting.get(key_range)
        if previous is None:
            return len(self._waiting) < MAX_WAITING_ACKS
        return len(previous.ranges) < MAX_WAITING_RANGES

    async def write(self) -> None:
        """Flush acknowledgements until cancelled."""
        while True:
            await self._has_unwritten.wait()
            await self.flush()

    async def flush(self) -> None:
        """Wait until the acknowledgements so far are committed or rejected."""
        async with self._writing:
            self._has_unwritten.clear()
            self._unconfirmed += self._waiting.values()
            self._waiting = {}

            while acks := self._unconfirmed[:MAX_GROUPED_FRAMES]:
                await self._write(acks)
                del self._unconfirmed[: len(acks)]  # After a cancellation, the next flush repeats them.

    async def _write(self, acks: Sequence[Ack]) -> None:
        """Store acknowledgements, and answer each with a confirmation or an error."""
        outcomes: Sequence[int | ScalableError]
        try:
            acks = await self._reject_unowned(acks)
            outcomes = await self._store(acks) if acks else []
        except Exception as error:
            failure = error if isinstance(error, ScalableError) else internal_error(error)
            outcomes = [failure] * len(acks)

        confirmed = []
        for ack, outcome in zip(acks, outcomes, strict=True):
            if isinstance(outcome, ScalableError):
                # The consumer may have lost the range, so its next acknowledgement is verified again.
                self._ownership.forget(KeyRange(ack.segment_id, ack.hashes))
                self._reject(ack, outcome)
            else:
                confirmed.append(_confirmation(ack, outcome))

        if confirmed:
            self._push(Confirmations(frames=confirmed))

    async def _store(self, acks: Sequence[Ack]) -> list[int | ScalableError]:
        """Write acknowledgements. Return for each one the cursor's new position, or the error.

        The acknowledgements first join the write that the node's sessions share. That write leaves out some,
        for example if their cursor is locked. Those get a call of their own, which can wait and explain
        errors.
        """
        subscription = self._subscription
        request = streams.to_cursor_acks(subscription, acks)
        # The estimated cost: a row for each cursor, and one for each range of offsets.
        rows = sum([1 + len(ack.ranges) for ack in acks])
        shared_result = await node.cursors.try_write(
            Lane.STREAMS, streams.try_acknowledge, request, rows=rows
        )
        # A position of None marks an acknowledgement that the shared write has left out.
        positions, has_drained = shared_result or ([None] * len(acks), False)

        unstored = [ack for ack, position in zip(acks, positions, strict=True) if position is None]
        own_outcomes: Sequence[int | ScalableError] = ()
        if unstored:
            own_outcomes = await node.call(streams.acknowledge_many, subscription=subscription, acks=unstored)

        if has_drained:
            # The shared write has finished a key range of a sealed segment. Its keys can be read in the child
            # segments only after the assignment is updated.
            await node.call(reconcile_subscription, subscription_id=subscription.subscription_id)

        # Fill the gaps in `positions` with the outcomes of the second call, which are in the same order.
        remaining_outcomes = iter(own_outcomes)
        return [next(remaining_outcomes) if position is None else position for position in positions]

    async def _reject_unowned(self, acks: Sequence[Ack]) -> list[Ack]:
        """Return the acknowledgements for key ranges that the consumer owns, and reject the others."""
        owned_acks, unverified = [], []
        for ack in acks:
            key_range = KeyRange(ack.segment_id, ack.hashes)
            if self._ownership.is_verified(key_range, ack.generation):
                owned_acks.append(ack)
            else:
                unverified.append((OwnershipClaim(key_range, ack.generation), ack))

        outcomes = await self._ownership.verify([claim for claim, _ in unverified])
        for (_, ack), outcome in zip(unverified, outcomes, strict=True):
            if isinstance(outcome, ScalableError):
                self._reject(ack, outcome)
            else:
                owned_acks.append(ack)
        return owned_acks


def _confirmation(ack: Ack, position: int) -> Acked:
    return Acked(
        segment_id=ack.segment_id,
        position=position,
        hashes=ack.hashes,
        ranges=ack.ranges,
        generation=ack.generation,
    )


def _merged(previous: Ack, later: Ack) -> Ack:
    ranges = [*previous.ranges, *later.ranges]
    if all(first < end for first, end in ranges):  # Merging would hide an invalid range from the storage.
        ranges = list(merge_ranges(ranges))
    return msgspec.structs.replace(later, position=max(previous.position, later.position), ranges=ranges)
