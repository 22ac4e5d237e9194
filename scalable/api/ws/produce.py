"""The produce endpoints: a socket for one producer, and a socket that many producers share.

Both pass the batches to a `ProducerSession` and send its responses as frames. They differ in what they do
when a producer is too fast. A socket of its own just stops reading. A shared socket must go on reading for
the others, so it tells each producer its limits, and closes a producer that exceeds them.
"""

import asyncio
from collections import defaultdict

from django.conf import settings

from scalable.api.sessions.joins import take_turn
from scalable.api.sessions.lifetime import MAX_CONCURRENT_CALLS, known_error
from scalable.api.sessions.producer import (
    MAX_QUEUED_BYTES,
    Accepted,
    Invalid,
    ProducerSession,
    validate_all,
)
from scalable.api.ws.core.consumer import NORMAL, DataSocket
from scalable.api.ws.core.send_queue import HEADROOM_FRAMES, SendQueue
from scalable.domain.access import Permission
from scalable.domain.errors import (
    FrameInvalid,
    PermitsExceeded,
    ScalableError,
    TooManyRequests,
    TopicDeleted,
)
from scalable.domain.names import TopicName
from scalable.node.limits import RETRY_AFTER_SECONDS
from scalable.node.runtime import node
from scalable.node.watch.topics import TopicFeed, TopicUpdate, feeds, verify_timeline
from scalable.services.topics.watch import find_incarnation
from scalable.storage.types import AppendResult
from scalable.wire.frames import (
    MAX_PRODUCERS,
    Close,
    CloseProducer,
    Frame,
    Hello,
    OpenProducer,
    ProducerClosed,
    ProducerOpened,
    ProducersClientFrame,
    Publish,
    Receipt,
    Receipts,
    SendError,
    TopicDeletedFrame,
    decode_publish,
    decoder,
)


class PublishSocket(DataSocket):
    """Sends the responses to batches in order, with one frame for all receipts of a commit."""

    def __init__(self) -> None:
        super().__init__()
        self._receipts: list[Receipt] = []

    def confirm(self, publish: Publish, result: AppendResult) -> None:
        if not self._receipts:
            asyncio.get_running_loop().call_soon(self.send_receipts)
        self._receipts.append(
            Receipt(
                publish.request_id,
                publish.segment_id,
                result.base_offset,
                result.duplicate,
                publish.producer_id,
            )
        )

    def reject(self, publish: Publish, error: ScalableError) -> None:
        # Responses must stay in order, so the earlier receipts go first.
        self.send_receipts()
        self.push(
            SendError(
                request_id=publish.request_id,
                segment_id=publish.segment_id,
                producer_id=publish.producer_id,
                **error.to_json(),
            )
        )

    def send_receipts(self) -> None:
        if self._receipts:
            receipts, self._receipts = self._receipts, []
            self.push(Receipts(receipts=receipts))


class ProduceSocket(PublishSocket):
    """The connection of one producer. It applies backpressure by not reading."""

    permission = Permission.PRODUCE

    def __init__(self) -> None:
        super().__init__()
        self._session: ProducerSession | None = None
        self._responded = asyncio.Event()

    def make_send_queue(self) -> SendQueue:
        """Size the queue for one response per permit."""
        return SendQueue(max_frames=settings.SCALABLE_PRODUCE_PERMITS, headroom=HEADROOM_FRAMES)

    async def opened(self, hello: Hello) -> None:
        session = self._session = ProducerSession(self, self.subject, self.topic)
        last_sequence = await session.open(hello.producer, hello.incarnation, hello.deduplication_expiry)
        self.welcome(
            permits=session.permits,
            producer=session.producer,
            last_sequence=last_sequence,
            incarnation=session.incarnation,
        )

    async def data_received(self, data: bytes) -> None:
        """Queue the batches of a frame. Raises FrameInvalid or PermitsExceeded."""
        batches = decode_publish(data)
        if self._session is None or any(publish.producer_id for publish in batches):
            raise FrameInvalid(problem="this endpoint does not accept a producer ID")

        validated = await validate_all(batches)
        await self._session.inspect(validated)
        self._session.publish(validated)

        while self._session.queued_bytes > MAX_QUEUED_BYTES and self.send_queue.close_request is None:
            self._responded.clear()
            await self._responded.wait()

    def send_receipts(self) -> None:
        super().send_receipts()
        self._responded.set()

    def end_producer(self, error: ScalableError) -> None:
        self.send_receipts()
        if isinstance(error, TopicDeleted) and self._session is not None:
            self.push(TopicDeletedFrame(topic=str(self.topic), incarnation=self._session.incarnation))
            self.end(error)
        else:
            self.fail(error)

    async def close_requested(self, frame: Close) -> None:
        if frame.final and self._session is not None:
            await self._session.finish()

    async def closed(self) -> None:
        if self._session is not None:
            await self._session.release()


class ProducersSocket(PublishSocket):
    """A connection that the producers of one token share, for any topics.

    No producer may delay the others. The socket therefore never waits for one, and closes only that producer
    after an error.
    """

    permission = Permission.TRANSACT
    frames = decoder(ProducersClientFrame)
    joins_with_hello = False

    def __init__(self) -> None:
        super().__init__()
        self._producers: dict[int, SharedProducer] = {}
        self._lifetimes: set[asyncio.Task[None]] = set()
        """The task of each producer, which ends when its session is released."""
        self.call_slots = asyncio.Semaphore(MAX_CONCURRENT_CALLS)

    def make_send_queue(self) -> SendQueue:
        """Allow one response per permit. The socket stops reading long before that."""
        permits = settings.SCALABLE_PRODUCE_PERMITS
        return SendQueue(max_frames=permits, headroom=permits * MAX_PRODUCERS + HEADROOM_FRAMES)

    def parse_path(self) -> None:
        """Do nothing, because the path has no parameters."""

    async def opened(self, hello: Hello) -> None:
        self.welcome()

    async def frame_received(self, frame: Frame) -> None:
        await self.send_queue.wait_until_ready()

        if isinstance(frame, OpenProducer):
            self._open(frame)
        elif isinstance(frame, CloseProducer) and frame.producer_id in self._producers:
            self._producers[frame.producer_id].close(final=frame.final)

    def _open(self, request: OpenProducer) -> None:
        if request.producer_id in self._producers:
            raise FrameInvalid(problem=f"producer ID {request.producer_id} is in use")

        try:
            if len(self._producers) >= MAX_PRODUCERS:
                raise TooManyRequests(limit=MAX_PRODUCERS, retry_after_seconds=RETRY_AFTER_SECONDS)
            self._producers[request.producer_id] = SharedProducer(self, request)
        except ScalableError as error:
            self.push(_closed_frame(request.producer_id, error))
        else:
            task = self.spawn_detached(self._run(request.producer_id))
            self._lifetimes.add(task)
            task.add_done_callback(self._lifetimes.discard)

    async def _run(self, producer_id: int) -> None:
        try:
            await self._producers[producer_id].run()
        finally:
            del self._producers[producer_id]

    async def data_received(self, data: bytes) -> None:
        """Pass each batch to its producer. Ignore those of a producer that has just been closed."""
        await self.send_queue.wait_until_ready()
        publishes = decode_publish(data)
        if not all(publish.producer_id for publish in publishes):
            raise FrameInvalid(problem="each batch needs a producer ID")

        by_producer: defaultdict[int, list[Accepted | Invalid]] = defaultdict(list)
        for validated in await validate_all(publishes):
            by_producer[validated.publish.producer_id].append(validated)

        for producer_id, batches in by_producer.items():
            if producer := self._producers.get(producer_id):
                await producer.publish(batches)

    async def closed(self) -> None:
        for producer in self._producers.values():
            producer.close(final=False)
        if self._lifetimes:
            await asyncio.wait(self._lifetimes)


class SharedProducer:
    """One producer on a shared socket. It responds for its session and watches the topic's layout."""

    def __init__(self, socket: ProducersSocket, request: OpenProducer) -> None:
        self._socket = socket
        self._request = request
        self._session = ProducerSession(self, socket.subject, TopicName.parse(request.topic))
        self._feed: TopicFeed | None = None

        self._is_open = False
        self._ended = asyncio.Event()
        self._is_final = False
        """Whether the client has closed the producer for good, so that its deduplication state may go."""
        self._is_reported = False
        """Whether the client has been sent `producer_closed`."""

    async def run(self) -> None:
        """Open the session, and release it once the producer has ended."""
        try:
            async with self._socket.call_slots, take_turn(is_abandoned=self._ended.is_set):
                if not self._ended.is_set():
                    await self._open()

            await self._ended.wait()
            if self._is_final:
                async with self._socket.call_slots:
                    await self._session.finish()
        except Exception as error:
            self.end_producer(known_error(error))
        finally:
            if self._feed is not None:
                feeds.leave(self, self._feed)
            async with self._socket.call_slots:
                await self._session.release()
            self._report(None)

    async def _open(self) -> None:
        request, session = self._request, self._session
        await session.authorize()
        await verify_timeline(session.subject, session.topic, request.observed)

        if request.primary and request.incarnation is None:
            await node.call(find_incarnation, name=session.topic, recreate=True)
        last_sequence = await session.open(
            request.producer, request.incarnation, request.deduplication_expiry, listed=request.primary
        )
        if self._ended.is_set():
            return

        self._is_open = True
        self._socket.push(
            ProducerOpened(
                producer_id=request.producer_id,
                producer=session.producer,
                last_sequence=last_sequence,
                incarnation=session.incarnation,
                permits=session.permits,
                permit_bytes=MAX_QUEUED_BYTES,
                has_namesake=session.has_namesake,
            )
        )

        if request.primary:
            self._feed = feeds.join_incarnation(self, session.incarnation)

    async def publish(self, batches: list[Accepted | Invalid]) -> None:
        if self._is_open:
            await self._session.inspect(batches)
        if self._ended.is_set():
            return

        try:
            if not self._is_open:
                raise FrameInvalid(problem="a batch arrived before producer_opened was sent")
            self._session.publish(batches)

            # The batch that crosses the limit is allowed, so that no batch is too large to be sent.
            last_batch_bytes = len(batches[-1].publish.batch)
            if self._session.queued_bytes - last_batch_bytes >= MAX_QUEUED_BYTES:
                raise PermitsExceeded(limit=MAX_QUEUED_BYTES)
        except ScalableError as error:
            self.end_producer(error)

    def close(self, *, final: bool) -> None:
        if not self._ended.is_set():
            self._is_final = final
            self._session.stop()
            self._ended.set()

    def _report(self, error: ScalableError | None) -> None:
        if not self._is_reported:
            self._is_reported = True
            self._socket.send_receipts()
            self._socket.push(_closed_frame(self._request.producer_id, error))

    # Responder

    def confirm(self, publish: Publish, result: AppendResult) -> None:
        self._socket.confirm(publish, result)

    def reject(self, publish: Publish, error: ScalableError) -> None:
        self._socket.reject(publish, error)

    def end_producer(self, error: ScalableError) -> None:
        self.close(final=False)
        self._report(error)

    # Watcher

    def topic_changed(self, update: TopicUpdate) -> None:
        if not self._ended.is_set():
            self._socket.push(update.text(str(self._request.producer_id)))

    def topic_deleted(self, incarnation: int) -> None:
        self.end_producer(TopicDeleted(topic=str(self._session.topic)))


def _closed_frame(producer_id: int, error: ScalableError | None) -> ProducerClosed:
    if error is None:
        return ProducerClosed(producer_id=producer_id, close_code=NORMAL)
    return ProducerClosed(producer_id=producer_id, close_code=error.close_code, error=error.to_json())
