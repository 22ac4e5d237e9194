"""The consume endpoint: delivers the segments that are assigned to a consumer.

Each segment, or each entry bucket of a key-shared subscription, has its own reader. Readers wake on append
notifications, at most every few milliseconds, and poll as a fallback.
"""

import asyncio
from collections import Counter

import msgspec
from django.conf import settings

from scalable.api.ws.core.consumer import TopicSocket, error_frame
from scalable.api.ws.core.send_queue import HEADROOM_FRAMES, SendQueue
from scalable.api.ws.core.send_window import SendWindow
from scalable.api.ws.stream.acks import Acknowledgements
from scalable.api.ws.stream.dispatcher import ReaderContext, SegmentReader
from scalable.domain.access import Permission
from scalable.domain.errors import (
    FrameInvalid,
    GenerationSuperseded,
    PermitsExceeded,
    ScalableError,
    SegmentNotOwned,
    SessionSuperseded,
    TopicDeleted,
)
from scalable.domain.names import validate_part
from scalable.domain.subscriptions.assignment import BucketKey
from scalable.metadata.subscriptions.subscriptions import SubscriptionRecord
from scalable.node.notifier import Watch, notifier, segment_key, subscription_key
from scalable.node.runtime import node
from scalable.services.subscriptions import lifecycle as subscriptions
from scalable.wire.frames import (
    Ack,
    Attach,
    ConsumeClientFrame,
    Detach,
    Detached,
    ErrorFrame,
    Flow,
    Frame,
    Hello,
    Window,
    decoder,
    encode,
)

COALESCING_SECONDS = 0.005
MAX_PAGES = 4


class ConsumeSocket(TopicSocket):
    """The data connection of one stream or checkpoint consumer."""

    permission = Permission.CONSUME
    frames = decoder(ConsumeClientFrame)
    subscription: SubscriptionRecord

    def __init__(self) -> None:
        super().__init__()
        self._readers: dict[BucketKey, SegmentReader] = {}
        self._reader_counts: Counter[int] = Counter()
        self._acks: Acknowledgements | None = None
        self._watch: Watch | None = None
        self._context: ReaderContext | None = None
        self._window = SendWindow()
        self._session_id = ""

    def make_send_queue(self) -> SendQueue:
        return SendQueue(max_frames=64, headroom=HEADROOM_FRAMES)

    async def opened(self, hello: Hello) -> None:
        consumer = validate_part(hello.consumer or "", "consumer")
        self.subscription = await node.call(
            subscriptions.find_assigned,
            name=self.topic,
            subscription=self.scope["url_route"]["kwargs"]["subscription"],
            incarnation=hello.incarnation,
            subscription_id=hello.joined_subscription_id,
        )
        self._session_id = hello.session_id
        await self._verify_session(consumer)
        self._window.set_limit(hello.window_bytes)
        self._acks = Acknowledgements(
            self.subscription,
            consumer,
            session_id=hello.session_id,
            push=self.push,
            send_error=self._reject_ack,
        )
        self._context = ReaderContext(
            topic=self.topic,
            subscription=self.subscription,
            consumer=consumer,
            pages=asyncio.Semaphore(MAX_PAGES),
            deliver=self.push_when_ready,
            owned=self._acks.know_owned,
            session_id=hello.session_id,
            window=self._window,
        )
        self._watch = notifier.watch(subscription_key(self.subscription.subscription_id))
        self.follow(self.subscription.incarnation)
        self.spawn(self.run_unless_deleted(self._forward_notifications(self._watch)))
        self.spawn(self._acks.write())
        self.welcome(
            permits=settings.SCALABLE_CONSUME_MAX_PERMITS,
            incarnation=self.subscription.incarnation,
            subscription_id=self.subscription.subscription_id,
        )

    async def _verify_session(self, consumer: str) -> None:
        if self._session_id:
            subscription_id = self.subscription.subscription_id
            await node.call(subscriptions.verify_session, subscription_id, consumer, self._session_id)

    async def frame_received(self, frame: Frame) -> None:
        match frame:
            case Attach():
                self._attach(frame)
            case Flow():
                self._flow(frame)
            case Window():
                self._window.set_limit(frame.limit_bytes)
            case Detach():
                self._detach(BucketKey(frame.segment_id, frame.bucket))
            case Ack() if self._acks is not None:
                await self._acks.add(frame)

    def _attach(self, frame: Attach) -> None:
        key = BucketKey(frame.segment_id, frame.bucket)
        previous = self._readers.get(key)
        if previous is not None and previous.task is not None:
            previous.task.cancel()  # Send no `detached`: the client would apply it to the new reader.
        if self._context is None or self._watch is None:
            raise FrameInvalid(problem="the socket is not open")
        reader = SegmentReader(self._context, key=key, generation=frame.generation, position=frame.position)
        self._grant(reader, frame.permits)
        self._readers[key] = reader
        self._reader_counts[key.segment_id] += previous is None
        self._watch.add(segment_key(self.subscription.incarnation, frame.segment_id))
        reader.task = self.spawn(self._read(reader))

    def _flow(self, frame: Flow) -> None:
        reader = self._readers.get(BucketKey(frame.segment_id, frame.bucket))
        if reader is not None:  # The segment may have been detached while the frame was in flight.
            self._grant(reader, frame.permits)

    def _grant(self, reader: SegmentReader, permits: int) -> None:
        if permits < 0:
            raise FrameInvalid(problem="permits must not be negative")
        if reader.permits + permits > settings.SCALABLE_CONSUME_MAX_PERMITS:
            raise PermitsExceeded(limit=settings.SCALABLE_CONSUME_MAX_PERMITS)
        reader.grant(permits)

    def _detach(self, key: BucketKey) -> None:
        reader = self._readers.pop(key, None)
        if reader is not None:
            self._stop(reader)
        self.push(_detached(key, 0 if reader is None else reader.generation))

    def _stop(self, reader: SegmentReader) -> None:
        if reader.task is not None:
            reader.task.cancel()
        self._unwatch(reader.key.segment_id)

    def _unwatch(self, segment_id: int) -> None:
        """Stop watching a segment once its last reader has stopped."""
        self._reader_counts[segment_id] -= 1
        if self._watch is not None and not self._reader_counts[segment_id]:
            del self._reader_counts[segment_id]
            self._watch.discard(segment_key(self.subscription.incarnation, segment_id))

    async def _read(self, reader: SegmentReader) -> None:
        try:
            await reader.run()
        except TopicDeleted:
            self.end_with_topic()
        except ScalableError as error:
            self._detach_with_error(reader, error)

    def _detach_with_error(self, reader: SegmentReader, error: ScalableError) -> None:
        self._reject(error, reader.key, reader.generation)
        if self._readers.get(reader.key) is reader:
            self._detach(reader.key)

    async def _forward_notifications(self, watch: Watch) -> None:
        incarnation = self.subscription.incarnation
        own_key = subscription_key(self.subscription.subscription_id)
        with watch:
            while True:
                fired = await watch.wait(settings.SCALABLE_WATCH_RESYNC_SECONDS)
                for key, reader in list(self._readers.items()):
                    if not fired or segment_key(incarnation, key.segment_id) in fired:
                        reader.wake()
                if not fired or own_key in fired:
                    await self._drop_lost_segments()
                await asyncio.sleep(COALESCING_SECONDS)

    async def _drop_lost_segments(self) -> None:
        """Detach the segments that were reassigned. Raises SubscriptionNotFound or SessionSuperseded."""
        readers = dict(self._readers)
        if self._context is None:
            return
        owned = await node.coalesced.owned(self.subscription)
        generations = {key: reader.generation for key, reader in readers.items()}
        lost = subscriptions.lost_segments(owned, self._context.consumer, generations)
        if lost:
            await self._verify_session(self._context.consumer)
        revoked = [key for key in lost if self._readers.get(key) is readers[key]]
        for key in revoked:
            self._stop(self._readers.pop(key))
        for key in revoked:  # There can be thousands, so wait for capacity in the send queue.
            generation = generations[key]
            await self.push_when_ready(encode(_bucket_error(lost[key], key, generation)))
            await self.push_when_ready(encode(_detached(key, generation)))

    def _reject_ack(self, ack: Ack, error: ScalableError) -> None:
        reader = self._readers.get(BucketKey(ack.segment_id, ack.bucket))
        lost = isinstance(error, GenerationSuperseded | SegmentNotOwned)
        if lost and reader is not None and reader.generation == ack.generation:
            self._detach_with_error(reader, error)
        else:
            self._reject(error, BucketKey(ack.segment_id, ack.bucket), ack.generation)

    def _reject(self, error: ScalableError, key: BucketKey, generation: int) -> None:
        self.push(_bucket_error(error, key, generation))
        if isinstance(error, SessionSuperseded):
            self.end_with_error(error)


def _bucket_error(error: ScalableError, key: BucketKey, generation: int) -> ErrorFrame:
    frame = error_frame(error, segment_id=key.segment_id, bucket=key.bucket)
    return msgspec.structs.replace(frame, generation=generation)


def _detached(key: BucketKey, generation: int) -> Detached:
    return Detached(segment_id=key.segment_id, bucket=key.bucket, generation=generation)
