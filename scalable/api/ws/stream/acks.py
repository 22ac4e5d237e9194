"""Batch, verify and store the acknowledgements of a stream consumer.

Each segment or entry bucket needs one write, with its latest position and any individual ranges. Ownership
is checked first. The generation alone proves nothing, because another consumer could know it.
"""

import asyncio
from collections.abc import Callable
from functools import partial

import msgspec

from scalable.api.core.errors import internal_error
from scalable.api.ws.core.ack_batch import merge_ranges
from scalable.api.ws.core.concurrency import run_limited
from scalable.domain.errors import (
    FrameInvalid,
    GenerationSuperseded,
    ScalableError,
    SegmentNotOwned,
)
from scalable.domain.subscriptions.assignment import BucketKey, SubscriptionType
from scalable.metadata.subscriptions.subscriptions import SubscriptionRecord
from scalable.node.runtime import node
from scalable.services.messaging import streams
from scalable.services.subscriptions import lifecycle as subscriptions
from scalable.wire.frames import Ack, Acked, Frame

BATCH_DELAY_SECONDS = 0.003
MAX_WAITING_ACKS = 4_096
"""With this many segments or buckets pending, the socket flushes before it reads another frame."""
MAX_WAITING_RANGES = 16_384
"""The same limit for the ranges of a single segment or bucket."""
MAX_KNOWN_OWNED = 65_536


class Acknowledgements:
    """A consumer's unwritten acknowledgements. `send_error` is called for each one that fails."""

    def __init__(
        self,
        subscription: SubscriptionRecord,
        consumer: str,
        *,
        session_id: str,
        push: Callable[[Frame], None],
        send_error: Callable[[Ack, ScalableError], None],
    ) -> None:
        self._subscription, self._consumer = subscription, consumer
        self._session_id = session_id
        self._push, self._reject = push, send_error
        self._owned: dict[BucketKey, int] = {}
        self._waiting: dict[BucketKey, Ack] = {}
        self._has_pending = asyncio.Event()
        self._writing = asyncio.Lock()

    def know_owned(self, key: BucketKey, generation: int) -> None:
        """Cache a successful ownership check. Fencing by generation catches later changes of owner."""
        if len(self._owned) >= MAX_KNOWN_OWNED:
            self._owned.clear()
        self._owned[key] = generation

    async def add(self, ack: Ack) -> None:
        """Queue an acknowledgement, flushing first if the buffer is full. Raises FrameInvalid."""
        if self._subscription.type is SubscriptionType.CHECKPOINT:
            raise FrameInvalid(problem="a CHECKPOINT group must commit checkpoints instead of acknowledging")
        if ack.ranges and not self._subscription.key_shared:
            raise FrameInvalid(problem="this subscription only supports cumulative acknowledgements")
        key = BucketKey(ack.segment_id, ack.bucket)
        if not self._has_capacity(key):
            await self._flush()
        previous = self._waiting.get(key)
        if previous is not None and previous.generation == ack.generation:
            ack = _merged(previous, ack)
        self._waiting[key] = ack
        self._has_pending.set()

    def _has_capacity(self, key: BucketKey) -> bool:
        previous = self._waiting.get(key)
        if previous is None:
            return len(self._waiting) < MAX_WAITING_ACKS
        return len(previous.ranges) < MAX_WAITING_RANGES

    async def write(self) -> None:
        """Flush acknowledgements until cancelled."""
        while True:
            await self._has_pending.wait()
            await asyncio.sleep(BATCH_DELAY_SECONDS)
            await self._flush()

    async def _flush(self) -> None:
        async with self._writing:
            self._has_pending.clear()
            acks, self._waiting = self._waiting, {}
            for failure in await run_limited(partial(self._write, ack) for ack in acks.values()):
                raise failure

    async def _write(self, ack: Ack) -> None:
        try:
            await self._check_owner(ack)
            state = await node.call(
                streams.acknowledge,
                subscription=self._subscription,
                segment_id=ack.segment_id,
                generation=ack.generation,
                position=ack.position,
                bucket=ack.bucket,
                ranges=ack.ranges,
            )
        except (GenerationSuperseded, SegmentNotOwned) as error:
            self._owned.pop(BucketKey(ack.segment_id, ack.bucket), None)
            self._reject(ack, error)
        except ScalableError as error:
            self._reject(ack, error)
        except Exception as error:
            self._reject(ack, internal_error(error))
        else:
            self._push(
                Acked(
                    segment_id=ack.segment_id,
                    position=state.position,
                    bucket=ack.bucket,
                    ranges=ack.ranges,
                    generation=ack.generation,
                )
            )

    async def _check_owner(self, ack: Ack) -> None:
        key = BucketKey(ack.segment_id, ack.bucket)
        if self._owned.get(key) != ack.generation:
            await node.call(
                subscriptions.verify_ownership,
                subscription=self._subscription,
                consumer=self._consumer,
                session_id=self._session_id,
                segment_id=ack.segment_id,
                generation=ack.generation,
                bucket=ack.bucket,
            )
            self.know_owned(key, ack.generation)


def _merged(previous: Ack, later: Ack) -> Ack:
    ranges = merge_ranges([*previous.ranges, *later.ranges])
    return msgspec.structs.replace(later, position=max(previous.position, later.position), ranges=ranges)
