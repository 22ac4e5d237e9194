"""The checkpoint consumer: ordered delivery with positions stored by the application.

A *checkpoint* has the next offset to read in each segment. The members of a *group* are assigned whole
segments, and acknowledge nothing. See docs/design/ordered-delivery.md#checkpoint-groups.

* A *commit* stores a checkpoint on the server. A *restore* moves the whole group to a checkpoint.
* A message counts as *processed* once the application asks for the next messages. Only then does the consumer
  report the end of the message's segment, or *release* the segment to its next owner.
* The server *trims* a segment by deleting its oldest messages, and *prunes* a sealed segment by deleting all
  of it. Unread messages that are deleted in either way are a *gap*, which stops the consumer unless it
  accepts gaps. Either way, they are reported in `skipped`.
* The *controller* runs on the topic's leader, and assigns the segments.
* The topic's *incarnation* is an id that the consumer learns from its first assignment. It is None until
  then.

Example: the application receives the last message of sealed segment 0. When it calls `receive` again,
`_finish_processed` marks the segment, and `_release_segments` reports the end. The controller then assigns
the segment's children.
"""

import asyncio
import sys
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from dataclasses import replace
from itertools import count
from types import TracebackType
from typing import Unpack

from scalable.client.connection import Connection, error_from_frame, race
from scalable.client.consumer.base import (
    DEFAULT_TIMEOUT_SECONDS,
    State,
    checkpoint_body,
    parse_checkpoint_body,
    registration,
)
from scalable.client.consumer.message import Message
from scalable.client.consumer.options import ConsumerOptions
from scalable.client.consumer.stream.group_member import GroupMember, SessionState
from scalable.client.consumer.stream.owned_range import OwnedRange
from scalable.client.consumer.stream.receive_queue import StreamReceiveQueue
from scalable.client.credentials import Token, mask
from scalable.client.fork import current_process
from scalable.client.nodes import ConnectionLost, ServiceAddress, Urls
from scalable.client.serializers import ReceivedT, Serializer
from scalable.client.transactions.work import current_caller
from scalable.domain.errors import (
    CheckpointDataLoss,
    CheckpointSuperseded,
    ConsumerDisconnected,
    ConsumerStalled,
)
from scalable.domain.names import TopicName
from scalable.domain.subscriptions.checkpoint import Checkpoint
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.domain.subscriptions.resumption import Skipped
from scalable.wire.frames import (
    AssignedSegment,
    Assignment,
    Commit,
    Committed,
    Delivery,
    ErrorFrame,
    Frame,
    Register,
    Restore,
    SegmentEnded,
)

MAX_PRUNED_ENTRIES = 1_000
"""Checkpoints keep the positions of this many pruned segments.

Until a descendant has a position of its own, only the pruned segment's position shows that nothing was lost.
"""


class CheckpointSegment(OwnedRange):
    """A segment read without acknowledgements. Its end is reported once the application has passed it."""

    acknowledges = False
    end_due = False
    """Whether the application has processed the whole segment, so that its end must be reported."""
    end_reported = False
    """Whether the end was sent to the controller. A new connection sends it again."""

    def __init__(
        self,
        assigned: AssignedSegment,
        on_skipped: Callable[[Skipped], None],
        on_ended: Callable[[CheckpointSegment], None] = lambda _: None,
        *,
        stops_at_gap: bool = False,
    ) -> None:
        super().__init__(assigned)
        self._stops_at_gap = stops_at_gap
        self._is_stopped = False
        """Whether it has stopped before a gap, so that no checkpoint or handover passes the gap."""
        self._record_skipped = on_skipped
        self._on_ended = on_ended

    def deliver(self, delivery: Delivery, topic: TopicName) -> None:
        """Buffer new messages and record any gap left by trimming."""
        if self._continue_at(delivery.first_offset):
            super().deliver(delivery, topic)

    def skip_to(self, position: int, *, aborted: int = 0) -> None:
        """Move the checkpoint past aborted messages, and record any gap that trimming left before them."""
        if self._continue_at(position - aborted) and not self.ignores_deliveries:
            self.fetched = max(self.fetched, position)
            self._pass_aborted()

    def _on_consumed(self, last: Message, count: int) -> None:
        super()._on_consumed(last, count)
        self._pass_aborted()

    def _pass_aborted(self) -> None:
        """Once the buffer is empty, move past the fetched offsets without a message, such as aborted ones."""
        if not self.buffer:
            self.consumed = self.fetched

    def end_at(self, end_offset: int) -> None:
        """Record the end offset and any gap left by trimming."""
        if self._continue_at(end_offset):
            super().end_at(end_offset)

    def _continue_at(self, position: int) -> bool:
        """Report a gap if the node continues beyond what was fetched. Return whether to follow the node."""
        if position > self.fetched and not (self.ignores_deliveries or self._is_stopped):
            self._is_stopped = self._stops_at_gap
            # Reading resumes in the same segment, so the segment is its own successor.
            self._record_skipped(Skipped(self.segment_id, (self.segment_id,)))
        return not self._is_stopped

    def _on_end(self) -> None:
        """Let the consumer report the end to the controller instead of acknowledging it."""
        self._on_ended(self)

    def finish(self) -> bool:
        """Advance to the end offset if no messages remain, and return whether the end was reached."""
        if self.end_offset is None or self.buffer:
            return False
        self.consumed = max(self.consumed, self.end_offset)
        return True

    def on_connection_lost(self) -> None:
        super().on_connection_lost()
        self.end_reported = False

    @property
    def may_be_released(self) -> bool:
        return self.is_releasing and not self.is_attached


class AsyncCheckpointConsumer(GroupMember[ReceivedT]):
    """Reads a topic in key order from positions that the application stores itself.

    This is the asyncio version of `CheckpointConsumer`, which documents the arguments. Connect with `async
    with` or `start()`.

    Example:
        ```python
        async with AsyncCheckpointConsumer(topic="orders", group="totals") as consumer:
            print(await consumer.receive_batch(100))
            await consumer.commit(consumer.checkpoint())
        ```
    """

    _declared_options = ConsumerOptions

    def __init__(
        self,
        url: Urls | None = None,
        topic: TopicName | str = "",
        token: Token | None = None,
        *,
        serializer: Serializer[ReceivedT] | None = None,
        group: str,
        auto_commit_interval_seconds: float | None = None,
        fail_on_data_loss: bool = True,
        **options: Unpack[ConsumerOptions],
    ) -> None:
        token = mask(token)
        super().__init__(ServiceAddress(url, token), topic, group, serializer, options)
        if auto_commit_interval_seconds is not None and not auto_commit_interval_seconds > 0:
            raise ValueError("auto_commit_interval_seconds must be positive.")
        self._auto_commit_seconds = auto_commit_interval_seconds
        self._group = group
        self._fail_on_data_loss = fail_on_data_loss

        self.skipped: list[Skipped] = []
        """The segments whose unread messages were deleted, each with the segments where reading resumed."""
        self._initial_registration = registration(self._initial_position, kind="CHECKPOINT")
        self._reached: dict[int, int] = {}
        """The offset after the last received message of each segment, even if that is no longer owned."""
        self._pruned: dict[int, None] = {}
        """The ids in `_reached` that commits have shown to be pruned, in that order."""

        self._responses: dict[int, asyncio.Future[Committed]] = {}
        """The responses that callers of `commit` and `restore` wait for, by request id."""
        self._unanswered: dict[int, Commit | Restore] = {}
        """The requests to send again after a reconnect, by request id."""
        self._outgoing: list[Commit | Restore] = []
        """The requests that the current connection has yet to send."""
        self._request_ids = count(1)
        self._restores: set[int] = set()
        """The ids of the unfinished restore requests. Meanwhile, the application gets no messages."""
        self._restored = 0
        """The generation of the group's latest restore, or 0. Checkpoints from before it are superseded."""

        self._processing: dict[int, int] = {}
        """For each segment, the first offset that the application has received and not yet processed."""
        self._receiver: object = None
        """The task or thread that last asked for messages."""

        self._ended: set[CheckpointSegment] = set()
        """The segments whose end has arrived since the application last asked for messages."""
        self._reportable: dict[OwnedRange, None] = {}
        """The segments that `_release_segments` must look at: those that are finished or being released."""

    async def start(self, timeout_seconds: float | None = None) -> None:
        """Join the group and wait for the first assignment.

        Args:
            timeout_seconds: How long to keep trying to connect. By default, retry for 30 seconds, but wait
                up to five minutes in the queue of a busy node.

        Raises:
            CheckpointGroupRunning: Other members are reading, and have not started from `initial_position`.
            CheckpointDataLoss: Messages after the start have been deleted.
            ScalableError: See `AsyncStreamConsumer.start`.
        """
        await super().start(timeout_seconds)

        # Fail only now. As a member, the consumer can leave, so its successor need not wait for it.
        if self.skipped and self._fail_on_data_loss:
            self._report_loss(self.skipped[0])
            await self.close()
            raise self._describe_loss(self.skipped[0])

    def checkpoint(self) -> Checkpoint:
        """Return the position after the last message that this consumer received from each segment.

        See `CheckpointConsumer.checkpoint`.
        """
        if self._membership.incarnation is None:
            raise ConnectionLost(1000, "the consumer was not started")

        owned_positions = {
            key_range.segment_id: position for key_range, _, position in self._receive_queue.positions()
        }
        return Checkpoint(
            self._membership.incarnation,
            self._reached | owned_positions,
            self._restored,
            # The timeline identifies the current run of the database. With it, the server can reject
            # positions that a failover or a restored backup has lost.
            self._membership.history.timeline,
        )

    async def commit(
        self, checkpoint: Checkpoint, timeout_seconds: float = DEFAULT_TIMEOUT_SECONDS
    ) -> Checkpoint:
        """Commit a checkpoint, allowing the server to delete the messages before it.

        See `CheckpointConsumer.commit`.
        """
        self._require_home()
        frame = Commit(checkpoint=checkpoint_body(checkpoint), request_id=next(self._request_ids))
        async with asyncio.timeout(timeout_seconds):
            response = await self._request(frame)
            committed = parse_checkpoint_body(response.checkpoint)

        # The server leaves pruned segments out of the committed checkpoint.
        self._forget_pruned(checkpoint.positions.keys() - committed.positions.keys())
        return committed

    def _forget_pruned(self, segment_ids: set[int]) -> None:
        """Note that segments are pruned, and drop the positions of all but the latest such segments."""
        newly_pruned = sorted(segment_ids & self._reached.keys())
        self._pruned |= dict.fromkeys(newly_pruned)

        for segment_id in list(self._pruned)[:-MAX_PRUNED_ENTRIES]:
            del self._pruned[segment_id]
            self._reached.pop(segment_id, None)

    async def restore(
        self, checkpoint: Checkpoint, timeout_seconds: float = DEFAULT_TIMEOUT_SECONDS
    ) -> Checkpoint:
        """Move the whole group to a checkpoint and discard prefetched messages.

        See `CheckpointConsumer.restore`.
        """
        self._require_home()
        frame = Restore(checkpoint=checkpoint_body(checkpoint), request_id=next(self._request_ids))

        self._restores.add(frame.request_id)
        try:
            # The application is waiting for the consumer, so its progress deadline is paused.
            with self._poll_timer:
                async with asyncio.timeout(timeout_seconds):
                    committed = await self._request(frame)
                    # Until the new assignment arrives, the buffers have messages of the old positions.
                    while self._receive_queue.generation < committed.generation:
                        self._raise_failure()
                        await self._changed.wait()
        finally:
            self._restores.remove(frame.request_id)
            self._notify()

        self._raise_failure()
        return parse_checkpoint_body(committed.checkpoint)

    async def _request(self, frame: Commit | Restore) -> Committed:
        """Have `_release_segments` send a request to the controller, and wait for the response."""
        response: asyncio.Future[Committed] = asyncio.get_running_loop().create_future()
        self._responses[frame.request_id] = response
        self._unanswered[frame.request_id] = frame
        self._outgoing.append(frame)
        self._notify()

        try:
            while not response.done():
                self._raise_failure()
                # The server has evicted this consumer, which rejoins only when the application resumes. The
                # response could therefore never arrive.
                if self._session_state is SessionState.STALLED and self._poll_timer.expired:
                    raise ConsumerStalled(consumer=self.name)
                if self._session_state is SessionState.DISCONNECTED:
                    raise ConsumerDisconnected(consumer=self.name)
                await self._changed.wait()
        finally:
            # An abandoned request must not be sent after a reconnect.
            self._responses.pop(frame.request_id, None)
            self._unanswered.pop(frame.request_id, None)
            self._outgoing = [queued for queued in self._outgoing if queued is not frame]

        return response.result()

    async def _auto_commit(self, interval_seconds: float) -> None:
        last_committed = None
        while True:
            await asyncio.sleep(interval_seconds)
            checkpoint = self._processed_checkpoint()
            if checkpoint is not None and checkpoint != last_committed and not self._restores:
                # A failed commit needs no retry, because the next commit covers it.
                with suppress(TimeoutError, CheckpointSuperseded, ConsumerStalled):
                    await self.commit(checkpoint)
                    last_committed = checkpoint

    def _processed_checkpoint(self) -> Checkpoint | None:
        """Return a checkpoint that covers only processed messages, or None if there is no progress yet.

        It differs from `checkpoint()` by stopping before the messages that the application received last.
        """
        if not self._reached:
            return None

        checkpoint = self.checkpoint()
        positions = dict(checkpoint.positions)
        # A restore clears `_reached`, and an offset from before the restore must not be used.
        for segment_id in self._processing.keys() & self._reached.keys():
            positions[segment_id] = self._processing[segment_id]
        return replace(checkpoint, positions=positions)

    # Controller session

    async def _run_sessions(self) -> None:
        if self._auto_commit_seconds is None:
            await super()._run_sessions()
        else:
            await race(super()._run_sessions(), self._auto_commit(self._auto_commit_seconds))

    def _registration(self) -> Register:
        # These requests are idempotent, so resend any that the previous connection may have lost.
        self._outgoing = list(self._unanswered.values())

        # The reports of ended segments may have been lost too.
        for segment in self._receive_queue.owned.values():
            if isinstance(segment, CheckpointSegment):
                segment.end_reported = False

        if self._membership.incarnation is None:
            return self._initial_registration
        # A reconnect must not repeat the initial checkpoint, which could move the group back to it.
        return Register(kind="CHECKPOINT")

    def _on_frame(self, frame: Frame) -> None:
        if isinstance(frame, Committed):
            self._record_skipped(frame, self._unanswered.pop(frame.request_id, None))
            response = self._responses.pop(frame.request_id, None)
            if response is not None and not response.done():
                response.set_result(frame)
            self._notify()

    def _record_skipped(self, response: Committed, request: Commit | Restore | None) -> None:
        """Add the deleted segments that a response lists to `skipped`.

        Successive commits can list the same segment, which is recorded only once. A restore reads the segment
        anew, so its list is always recorded.
        """
        reported = [Skipped(segment_id, tuple(resumed_at)) for segment_id, resumed_at in response.skipped]
        already_recorded = self.skipped if isinstance(request, Commit) else ()
        self.skipped += [skipped for skipped in reported if skipped not in already_recorded]

        for skipped in reported:
            # A commit can have an old entry of a trimmed segment. Only that segment's owner knows of a loss.
            is_trim_in_commit = isinstance(request, Commit) and skipped.segment_id in skipped.successor_ids
            if self._membership.incarnation is not None and not is_trim_in_commit:
                self._report_loss(skipped)

    def _on_gap(self, skipped: Skipped) -> None:
        self.skipped.append(skipped)
        self._report_loss(skipped)

    def _report_loss(self, skipped: Skipped) -> None:
        if self._fail_on_data_loss:
            self._fail(self._describe_loss(skipped))

    def _describe_loss(self, skipped: Skipped) -> CheckpointDataLoss:
        return CheckpointDataLoss(topic=str(self.topic), group=self._group, segment_id=skipped.segment_id)

    def _on_error(self, frame: ErrorFrame) -> None:
        if frame.request_id is None:
            super()._on_error(frame)
            return

        self._unanswered.pop(frame.request_id, None)
        response = self._responses.pop(frame.request_id, None)
        if response is not None and not response.done():
            response.set_exception(error_from_frame(frame))
            self._notify()

    def _on_assignment(self, assignment: Assignment) -> None:
        """Apply an assignment, and check whether the segments that it takes away were pruned."""
        previously_owned = dict(self._receive_queue.owned)
        if assignment.restored > self._restored:  # A restore invalidates all earlier progress.
            self._restored = assignment.restored
            self._reached.clear()
            previously_owned.clear()

        super()._on_assignment(assignment)

        # Drop the segments that are gone, and add those whose handover has begun.
        self._reportable = {
            segment: None
            for segment in self._receive_queue.owned.values()
            if segment.is_releasing or segment in self._reportable
        }

        revoked = [
            segment
            for key_range, segment in previously_owned.items()
            if key_range not in self._receive_queue.owned
        ]
        self._check_pruned(revoked)

    def _check_pruned(self, revoked: Iterable[OwnedRange]) -> None:
        """Ask the server whether segments that were taken away before their end have been pruned.

        An assignment does not say whether a missing segment was reassigned or pruned. A commit with `preview`
        changes nothing, but its response lists the unread data that is gone. `_on_frame` adds that data to
        `skipped`.
        """
        positions = {
            segment.segment_id: segment.consumed
            for segment in revoked
            if not (isinstance(segment, CheckpointSegment) and segment.end_reported)
        }

        incarnation = self._membership.incarnation
        if positions and incarnation is not None:
            body = checkpoint_body(Checkpoint(incarnation, positions, self._restored))
            frame = Commit(checkpoint=body, request_id=next(self._request_ids), preview=True)
            self._unanswered[frame.request_id] = frame
            self._outgoing.append(frame)

    def _make_receive_queue(self) -> StreamReceiveQueue:
        return StreamReceiveQueue(self.topic, self._own)

    def _own(self, assigned: AssignedSegment) -> CheckpointSegment:
        """Start reading an assigned segment.

        A consumer that regains a segment after its session expired may be ahead of the group's commit. It
        resumes from its own position, because the application has already processed those messages.
        """
        segment = CheckpointSegment(
            assigned, self._on_gap, self._ended.add, stops_at_gap=self._fail_on_data_loss
        )
        own_position = self._reached.get(assigned.segment_id, 0)
        segment.fetched = segment.consumed = max(segment.fetched, own_position)
        return segment

    def _next_message(self) -> Message | None:
        """Return the next message. The call implies that the previous message has been processed."""
        if self._restores:
            return None

        self._receiver = current_caller()
        self._finish_processed()

        message = super()._next_message()
        if message is not None:
            self._record_received(message)
        return message

    def _peek(self, limit: int) -> list[Message]:
        if self._restores:
            return []

        self._receiver = current_caller()
        self._finish_processed()
        return super()._peek(limit)

    def _take(self, messages: list[Message], batch_size: int) -> None:
        """Record that the application has received `messages`, in calls of `batch_size` messages each."""
        super()._take(messages, batch_size)

        # A blocking consumer reports several receive calls at once. Each call implies that the messages of
        # the call before it are processed. With 7 messages in calls of 3, only the message at index 6 is not.
        last_call_start = (len(messages) - 1) // batch_size * batch_size
        for index, message in enumerate(messages):
            if index == last_call_start and index > 0:
                busy_segment_ids = {later.message_id.segment_id for later in messages[index:]}
                self._finish_processed(keep=busy_segment_ids)
            self._record_received(message)

    def _record_received(self, message: Message) -> None:
        # Record the position now, because the fetcher can drop the segment before the new assignment arrives.
        message_id = message.message_id
        self._reached[message_id.segment_id] = message_id.offset + 1
        self._processing.setdefault(message_id.segment_id, message_id.offset)

    def _finish_processed(self, keep: Collection[int] = ()) -> None:
        """Count the received messages as processed, and let their segments be reported or released.

        A sealed segment without further messages is finished. The segments in `keep` are left out, because
        the application is still processing their latest messages.
        """
        # A checkpoint group never divides a segment, so the segment id alone gives its key range.
        processed_ranges = map(KeyRange, self._processing)
        segments = [*self._ended, *map(self._receive_queue.owned.get, processed_ranges)]
        self._ended.clear()
        self._processing.clear()

        for segment in segments:
            if segment is None or segment.segment_id in keep:
                continue

            if isinstance(segment, CheckpointSegment) and segment.finish():
                segment.end_due = True
                self._reportable[segment] = None
            if segment in self._reportable:
                self._notify()

    async def _release_segments(self, connection: Connection) -> None:
        """Send the queued commits and restores, report finished segments, and release those that move."""
        outgoing, self._outgoing = self._outgoing, []
        for frame in outgoing:
            await connection.send(frame)

        for segment in list(self._reportable):
            if not self._receive_queue.has(segment):
                continue

            if isinstance(segment, CheckpointSegment) and segment.end_due and not segment.end_reported:
                segment.end_reported = True
                self._reached[segment.segment_id] = segment.consumed
                await connection.send(
                    SegmentEnded(
                        segment_id=segment.segment_id,
                        generation=segment.generation,
                        position=segment.consumed,
                    )
                )
            elif segment.may_be_released and segment.segment_id not in self._processing:
                # Releasing earlier would let the next owner process the same keys concurrently.
                await self._release(connection, segment)

    async def _before_leave(self, connection: Connection) -> None:
        for segment in list(self._receive_queue.owned.values()):
            await self._release(connection, segment)

    async def _release(self, connection: Connection, segment: OwnedRange) -> None:
        """Hand a segment over. Its next owner starts at the first message that is not processed."""
        self._reached[segment.segment_id] = segment.consumed
        position = self._processing.get(segment.segment_id, segment.consumed)
        await connection.send(self._receive_queue.release(segment, position))

    async def _finish(self) -> None:
        """Do nothing: there are no acknowledgements, and `_before_leave` reports the positions."""

    async def close(self, timeout_seconds: float = 10.0) -> None:
        """Leave the group and disconnect. See `CheckpointConsumer.close`."""
        self._end_processing(sys.exception())
        await super().close(timeout_seconds)

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Close the consumer. After an exception, the next owner resumes from the last commit."""
        self._end_processing(error)
        await super().close()

    def _end_processing(self, error: BaseException | None) -> None:
        """Decide, before closing, where the next owners of the segments resume.

        After an `error`, no positions are handed over, so the next owners resume from the last commit.
        Otherwise, the last messages count as processed if the task or thread that received them is the one
        that closes, or has returned. Any other receiver may still be working, so those messages come again.
        """
        if self._process == current_process():  # In a forked child, closing does nothing.
            self._home_loop.require()

        if error is not None:
            self._advance(State.ABORTING)
        elif self._receiver is current_caller() or _has_returned(self._receiver):
            self._processing.clear()


def _has_returned(caller: object) -> bool:
    """Return whether `caller` is a task that has ended normally. A thread does not tell how it ended."""
    if not isinstance(caller, asyncio.Task) or not caller.done() or caller.cancelled():
        return False
    return caller.exception() is None
