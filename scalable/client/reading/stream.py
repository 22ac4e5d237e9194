"""Plan Beam's unbounded read, and release what it has read. See docs/design/connectors.md."""

import logging
from dataclasses import dataclass, field, replace
from itertools import islice
from typing import NamedTuple

from scalable.client.reading.messages import read_messages
from scalable.client.reading.planner import plan_step
from scalable.client.reading.slices import SegmentSlice, slices_between
from scalable.client.reading.topics import DataLoss, ExtentsPoller, Position, SourceTopic, get_admin
from scalable.domain.subscriptions.checkpoint import Checkpoint, checkpoint_from_json
from scalable.wire.rest.messages import OldestUnread

SLICE_MESSAGES = 50_000
MAX_PENDING_MESSAGES = 20 * SLICE_MESSAGES
"""The planner waits while this many planned messages are not released."""
TAIL_BYTES = 64 * 1024
TAIL_GROWTH = 16

logger = logging.getLogger(__name__)


class Mark(NamedTuple):
    """A watermark that applies once all messages that were stored before `due_at_ms` have been emitted."""

    watermark_ms: int
    due_at_ms: int


class Progress(NamedTuple):
    """The subscription is at `held`, slices were emitted up to `planned`, and the step ends at `target`.

    `watermark_ms` applies once the whole step has been emitted. `marks` has the higher ones, in order.
    """

    held: Checkpoint
    planned: Checkpoint
    target: Checkpoint
    watermark_ms: int | None = None
    marks: tuple[Mark, ...] = ()


@dataclass(frozen=True, slots=True)
class Stream:
    topic: SourceTopic
    subscription: str
    start: Position
    max_delay_ms: int
    max_send_delay_ms: int
    advance_when_idle: bool
    poller: ExtentsPoller = field(default_factory=ExtentsPoller, compare=False)

    def open(self) -> Progress:
        """Resume from the subscription, or create it at the start."""
        name = self.topic.name
        options = self.topic.options
        start = self.topic.find_start(self.start, self.topic.fetch_extents())
        held = self._hold(start, read_from={})

        # A quota or TTL moves the subscription, so its position shows no gap.
        missed_count = get_admin(options).get_subscription(name, self.subscription)["missedMessages"]
        if missed_count:
            loss = (
                f"{missed_count} unread messages of subscription {self.subscription} of {name} were deleted."
            )
            if options.fail_on_data_loss:
                raise DataLoss(f"{loss} Use a new subscription, or set {options.SKIP_OPTION} to skip them.")
            logger.warning("%s Skipping them.", loss)

        return Progress(held, held, held)

    def poll(self, progress: Progress) -> tuple[list[SegmentSlice], Progress]:
        """Renew the hold, and return the next slices with the progress after them."""
        if progress.planned == progress.target:
            progress = self._begin_step(progress)

        held = self._hold(progress.held, read_from={})
        for segment_id, offset in held.positions.items():
            if offset < progress.held.positions.get(segment_id, 0):
                raise RuntimeError(f"Subscription {self.subscription} was moved back. Restart the pipeline.")

        target = progress.target
        planned_positions = dict(progress.planned.positions)
        unreleased_messages = sum(
            max(0, planned_positions.get(segment_id, 0) - offset)
            for segment_id, offset in held.positions.items()
        )

        slices: list[SegmentSlice] = []
        for part in slices_between(self.topic.name, progress.planned, target):
            for first in range(part.first, part.end, SLICE_MESSAGES):
                if unreleased_messages >= MAX_PENDING_MESSAGES:
                    planned = replace(target, positions=planned_positions)
                    return slices, progress._replace(held=held, planned=planned)

                piece = replace(part, first=first, end=min(first + SLICE_MESSAGES, part.end))
                slices.append(piece)
                planned_positions[part.segment_id] = piece.end
                unreleased_messages += piece.size
        return slices, progress._replace(held=held, planned=target)

    def release(self, part: SegmentSlice) -> None:
        """Let the subscription pass a slice. Slices may be released in any order, and more than once."""
        self._hold(part.checkpoint, {part.segment_id: part.first})

    def _begin_step(self, progress: Progress) -> Progress:
        """Choose the next target, and the watermark that will apply once it has been reached."""
        name = self.topic.name
        options = self.topic.options
        start = progress.planned
        extents = self.poller.poll(self.topic, start)
        target = plan_step(options, {name: start}, {name: extents})[name]

        times_ms: list[int] = []
        for part in slices_between(name, start, target):
            times_ms += self._first_times_ms(part)
            times_ms += self._last_times_ms(part)

        progress = progress._replace(target=target)
        if not (times_ms or progress.marks or self.advance_when_idle):
            return progress

        unread = get_admin(options).find_oldest_unread(name, target)
        if self.advance_when_idle and not times_ms and unread["storedAtMs"] is None:
            times_ms.append(unread["nowMs"])
        progress = self._add_mark(progress, times_ms, unread["nowMs"])
        return _apply_marks(progress, unread)

    def _add_mark(self, progress: Progress, times_ms: list[int], now_ms: int) -> Progress:
        """Add a mark for the timestamps that would raise the watermark. See docs/design/connectors.md.

        An event that is older than the allowed delay may have overtaken even older ones, so its mark waits.
        """
        highest_ms = progress.marks[-1].watermark_ms if progress.marks else progress.watermark_ms
        # One producer with a fast clock must not make all other messages late.
        times_ms = [min(time_ms, now_ms) for time_ms in times_ms]
        newer_ms = [
            time_ms for time_ms in times_ms if highest_ms is None or time_ms - self.max_delay_ms > highest_ms
        ]
        if not newer_ms:
            return progress

        overdue_ms = now_ms - self.max_delay_ms - min(newer_ms)
        wait_ms = min(overdue_ms, self.max_send_delay_ms)
        due_at_ms = now_ms + wait_ms if wait_ms > 0 else 0
        mark = Mark(watermark_ms=max(newer_ms) - self.max_delay_ms, due_at_ms=due_at_ms)
        return progress._replace(marks=(*progress.marks, mark))

    def _first_times_ms(self, part: SegmentSlice) -> list[int]:
        """Return the timestamp of a slice's first message, unless that is also its last."""
        messages = read_messages(replace(self.topic.options, max_bytes=1), replace(part, end=part.end - 1))
        return [message.timestamp_ms for message in islice(messages, 1)]

    def _last_times_ms(self, part: SegmentSlice) -> list[int]:
        """Return the timestamps of a slice's last few messages, looking further back past aborted ones."""
        options = replace(self.topic.options, max_bytes=TAIL_BYTES)
        tail_messages = 1
        while True:
            tail = replace(part, first=max(part.first, part.end - tail_messages))
            times_ms = [message.timestamp_ms for message in read_messages(options, tail)]
            if times_ms or tail_messages >= min(part.size, SLICE_MESSAGES):
                return times_ms
            tail_messages *= TAIL_GROWTH

    def _hold(self, checkpoint: Checkpoint, read_from: dict[int, int]) -> Checkpoint:
        admin = get_admin(self.topic.options)
        hold = admin.hold_checkpoint(
            self.topic.name, self.subscription, checkpoint, read_from=read_from, engine="beam"
        )
        return checkpoint_from_json(hold["checkpoint"])


def _apply_marks(progress: Progress, unread: OldestUnread) -> Progress:
    """Move the watermark to the marks that are due. All are, if nothing more can arrive."""
    is_load_complete = unread["storedAtMs"] is None and unread["producersClosed"]
    read_until_ms = unread["storedAtMs"] or unread["nowMs"]

    while progress.marks and (is_load_complete or progress.marks[0].due_at_ms <= read_until_ms):
        progress = progress._replace(watermark_ms=progress.marks[0].watermark_ms, marks=progress.marks[1:])
    return progress
