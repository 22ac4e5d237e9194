"""Deliver the key ranges that are assigned to a stream or checkpoint consumer.

A consumer learns its assignment from the topic's leader, through a `ControllerSession`. It then opens a
`StreamSession` on each node from which it reads, *attaches* its ranges there and grants permits for them.
This module routes those frames: the `Dispatcher` reads and delivers, and `Acknowledgements` moves the
cursors.

A *key range* is the part of a segment's keys that one consumer reads. Its *generation* rises when its owner
changes. A *permit* lets the range's reader deliver one more message. An operator can *skip* messages, which
acknowledges them without a delivery. An *incarnation* is a topic's id, which tells it from a deleted topic
of the same name. See docs/reference/glossary.md.

The leader does not tell this node when a range moves. The session therefore rereads the owners whenever the
subscription changes. If its consumer has lost a range, it sends an error for that range and then `detached`.
The session itself continues, unless another one has taken the consumer's name.
"""

from collections.abc import Mapping

import msgspec
from django.conf import settings

from scalable.api.sessions.base import StreamSink, SubscriptionSession, error_frame
from scalable.api.sessions.stream.acks import Acknowledgements, OwnershipVerifier
from scalable.api.sessions.stream.dispatcher import Dispatcher
from scalable.api.sessions.stream.reader import SegmentReader
from scalable.domain.errors import (
    GenerationSuperseded,
    PermitsExceeded,
    ScalableError,
    SegmentNotOwned,
    SessionSuperseded,
    TopicDeleted,
)
from scalable.domain.names import validate_part
from scalable.domain.subscriptions.assignment import Owned
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.domain.usage import LoadSource
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.node.notifier import notifier, subscription_key
from scalable.node.runtime import node
from scalable.services.subscriptions import lifecycle as subscriptions
from scalable.wire.frames import (
    Ack,
    Attach,
    Detach,
    Detached,
    ErrorFrame,
    Flow,
    Frame,
    Hello,
    Requests,
    Window,
)


class StreamSession(SubscriptionSession):
    """Delivers to one stream or checkpoint consumer."""

    sink: StreamSink
    subscription: SubscriptionRecord
    ack_error: ScalableError | None = None
    """Why the last rejected acknowledgement failed."""
    load_source: LoadSource = "segments"
    needs_whole_entries = False
    """Whether the client gets the rest of a batch with any part of it, so that cutting would not slow it."""
    _ownership: OwnershipVerifier
    _acks: Acknowledgements
    dispatcher: Dispatcher
    _is_open = False

    async def open(self, hello: Hello) -> None:
        """Find the subscription that the consumer has joined, and start the tasks that deliver and store.

        The lookup fails if the topic or subscription is no longer the one that `hello` names by id, or if
        another session has taken the consumer's name. Nothing is delivered until the consumer sends `Attach`.
        """
        consumer = validate_part(hello.consumer or "", "consumer")
        # This calls `find_assigned` with the keyword arguments, and shares its queries with other waiting
        # calls. The first argument only tells the grouping which topic the call is for.
        self.subscription = await node.coalesced.grouped.call(
            hello.incarnation,
            subscriptions.find_assigned,
            name=self.topic,
            subscription=self.subscription_name,
            incarnation=hello.incarnation,
            subscription_id=hello.joined_subscription_id,
            subject=self.subject,
            consumer=consumer,
            session_id=hello.session_id,
        )

        self._ownership = OwnershipVerifier(self.subscription, consumer, hello.session_id)
        self._acks = Acknowledgements(self._ownership, push=self.sink.push, send_error=self._reject_ack)
        self.dispatcher = Dispatcher(
            self.topic,
            self._ownership,
            sink=self.sink,
            on_error=self._detach_with_error,
            source=self.load_source,
            needs_whole_entries=self.needs_whole_entries,
            subject=self.subject,
        )
        self.dispatcher.window.set_limit(hello.window_bytes)
        self._is_open = True  # From here on, `closed` has something to clean up.

        self.follow(self.subscription.incarnation)  # Watch for the topic's deletion.
        self.spawn(self.run_unless_deleted(self._watch_assignment()))
        self.spawn(self._acks.write())
        self.spawn(self.dispatcher.start_readers())
        self.spawn(self.dispatcher.deliver())
        self.spawn(self.dispatcher.report_skipped())

    @property
    def readers(self) -> Mapping[KeyRange, SegmentReader]:
        return self.dispatcher.readers

    def count_attached_segments(self) -> int:
        return len({key_range.segment_id for key_range in self.readers})

    async def flush(self) -> None:
        """Wait until the acknowledgements so far are committed or rejected."""
        await self._acks.flush()

    async def closed(self) -> None:
        if self._is_open:
            self.dispatcher.close()
            await self.flush()

    async def receive(self, frame: Frame) -> None:
        match frame:
            case Requests():
                for request in frame.frames:
                    await self.receive(request)
            case Ack():
                await self._acks.add(frame)
            case Flow():
                self._flow(frame)
            case Window():
                self.dispatcher.window.set_limit(frame.limit_bytes)
            case Attach():
                self._detach_overlapping(KeyRange(frame.segment_id, frame.hashes), frame.generation)
                # Send no `detached` for a replaced reader: the client would apply it to the new one.
                reader = self.dispatcher.attach(frame)
                self._grant(reader, frame.permits)
            case Detach():
                self._detach(KeyRange(frame.segment_id, frame.hashes))

    def _flow(self, frame: Flow) -> None:
        reader = self.dispatcher.readers.get(KeyRange(frame.segment_id, frame.hashes))
        if reader is not None:  # The segment may have been detached while the frame was in flight.
            self._grant(reader, frame.permits)

    def _grant(self, reader: SegmentReader, permits: int) -> None:
        if reader.permits + permits > settings.SCALABLE_CONSUME_MAX_PERMITS:
            raise PermitsExceeded(limit=settings.SCALABLE_CONSUME_MAX_PERMITS)
        reader.grant(permits)

    def _detach(self, key_range: KeyRange) -> None:
        """Stop a key range's reader, and send `detached`. Its generation is 0 if there was no reader."""
        reader = self.dispatcher.detach(key_range)
        self.sink.push(_detached(key_range, 0 if reader is None else reader.generation))

    def _detach_overlapping(self, key_range: KeyRange, generation: int) -> None:
        """Stop the readers that overlap a new reader's key range and have the same generation.

        When a range is divided, its parts keep its generation. A reader for any run of adjacent parts
        therefore passes the ownership check. Without this method, a client could attach all those runs at
        once.
        """
        if key_range.is_whole:
            # A segment has only one whole range, so these readers cannot multiply.
            return

        overlapping_ranges = list(filter(key_range.overlaps, self.readers))
        for other_range in overlapping_ranges:
            if other_range != key_range and self.readers[other_range].generation == generation:
                self._detach(other_range)

    def _detach_with_error(self, reader: SegmentReader, error: ScalableError) -> None:
        if isinstance(error, TopicDeleted):
            self.end_with_topic()
        else:
            self._reject(error, reader.key, reader.generation)
        self._detach(reader.key)

    async def _watch_assignment(self) -> None:
        """After each change of the subscription, detach the lost ranges and retry the postponed readers."""
        with notifier.watch(subscription_key(self.subscription.subscription_id)) as watch:
            while True:
                await watch.wait()
                await self._follow_assignment()
                self.dispatcher.retry_postponed()

    async def _follow_assignment(self) -> None:
        """Read the current owners, and detach each key range that the consumer has lost, with an error.

        Also tell the readers about an operator's skips. Raises SubscriptionNotFound or SessionSuperseded.
        """
        readers = dict(self.dispatcher.readers)
        segment_ids = {key_range.segment_id for key_range in readers}
        ownerships = await node.coalesced.owned(self.subscription, segment_ids)
        _follow_skips(readers, ownerships)

        generations = {key_range: reader.generation for key_range, reader in readers.items()}
        errors = subscriptions.lost_segments(ownerships, self._ownership.consumer, generations)
        if errors:
            # If the ranges are lost because another session has taken the consumer's name, end this session.
            await self._ownership.verify_session()

        # The consumer may have attached a range again during the queries. Its new reader must stay.
        lost_ranges = [
            key_range for key_range in errors if self.dispatcher.readers.get(key_range) is readers[key_range]
        ]
        for key_range in lost_ranges:
            self.dispatcher.detach(key_range)

        for key_range in lost_ranges:  # There can be thousands, so wait for capacity in the sink.
            generation = generations[key_range]
            await self.sink.wait_until_ready()
            self.sink.push(_range_error(errors[key_range], key_range, generation))
            self.sink.push(_detached(key_range, generation))

    def _reject_ack(self, ack: Ack, error: ScalableError) -> None:
        """Report a failed acknowledgement. If it shows that the range is lost, stop its reader too."""
        self.ack_error = error

        key_range = KeyRange(ack.segment_id, ack.hashes)
        reader = self.dispatcher.readers.get(key_range)
        is_range_lost = isinstance(error, GenerationSuperseded | SegmentNotOwned)
        if is_range_lost and reader is not None and reader.generation == ack.generation:
            self._detach_with_error(reader, error)
        else:
            self._reject(error, key_range, ack.generation)

    def _reject(self, error: ScalableError, key_range: KeyRange, generation: int) -> None:
        """Send an error about one key range. Only SessionSuperseded also ends the session."""
        self.sink.push(_range_error(error, key_range, generation))
        if isinstance(error, SessionSuperseded):
            self.sink.end(error)


def _follow_skips(readers: Mapping[KeyRange, SegmentReader], ownerships: Owned) -> None:
    """Tell each reader how far an operator has skipped from the start of its segment.

    Such a skip covers all ranges of the segment, whichever of them has recorded it.
    """
    skipped_ends: dict[int, int] = {}
    for key_range, ownership in ownerships.items():
        for first, end in ownership.skipped:
            # A skip that starts later leaves messages before it, so no reader may jump to its end.
            if first == 0:
                skipped_ends[key_range.segment_id] = max(end, skipped_ends.get(key_range.segment_id, 0))

    for key_range, reader in readers.items():
        reader.skipped_end = skipped_ends.get(key_range.segment_id, 0)


def _range_error(error: ScalableError, key_range: KeyRange, generation: int) -> ErrorFrame:
    frame = error_frame(error, segment_id=key_range.segment_id, hashes=key_range.hashes)
    return msgspec.structs.replace(frame, generation=generation)


def _detached(key_range: KeyRange, generation: int) -> Detached:
    return Detached(segment_id=key_range.segment_id, hashes=key_range.hashes, generation=generation)
