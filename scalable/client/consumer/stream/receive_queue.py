"""A stream consumer's assignments, prefetched messages and acknowledgements. Performs no I/O."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import chain, count, islice
from operator import attrgetter
from typing import NamedTuple

from scalable.client.consumer.base import LastAttempt, locate_batch_errors
from scalable.client.consumer.message import Message
from scalable.client.consumer.stream.owned_range import Handover, OwnedRange, find_part, hash_of
from scalable.client.consumer.stream.waits import Wait
from scalable.domain.keyspace import KEYSPACE_SIZE
from scalable.domain.names import TopicName
from scalable.domain.ranges import Ranges, merge_ranges, subtract_ranges
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.wire.frames import AssignedSegment, Assignment, Delivery, Released

MAX_REMEMBERED = 200_000
"""For about this many unacknowledged messages, a consumer knows the keys and the order across ranges."""
MIN_REMEMBERED_PER_RANGE = 4_096
MAX_SUSPECTS = 1_000
"""After a crash, about this many of the oldest messages are suspects. The rest run at full speed."""
MIN_SUSPECTS_PER_RANGE = 50


class RangePosition(NamedTuple):
    """A position in a key range. It stays valid for the parts that keep the generation."""

    key: KeyRange
    generation: int
    position: int


class StreamReceiveQueue:
    """Buffers messages from the assigned key ranges until the application receives them."""

    def __init__(
        self, topic: TopicName, make_range: Callable[[AssignedSegment], OwnedRange] = OwnedRange
    ) -> None:
        self._topic, self._make_range = topic, make_range
        self._order: tuple[int, int, int] = (-1, -1, -1)
        self.restored = 0
        self.standby = self.has_suspects = False
        self.owned: dict[KeyRange, OwnedRange] = {}
        self.segments: dict[int, Sequence[OwnedRange]] = {}
        """The sorted ranges of each segment. Other threads read them, so they are replaced in one step."""
        self._rotation: deque[OwnedRange] = deque()
        """The ranges that have buffered messages, in round-robin order."""
        self._paused_segments: set[int] = set()
        self._turn_numbers = count()
        self._releasable: dict[OwnedRange, None] = {}
        self.released: list[Released] = []
        """The releases that the assignment does not reflect yet."""
        self.rewound: list[OwnedRange] = []
        """The ranges whose redelivery is yet to be requested."""
        self.waits: dict[OwnedRange, Wait] = {}
        """The ranges whose unfinished messages can hold up others."""
        self.buffered_bytes = 0
        self.on_bytes_freed: list[Callable[[], None]] = []
        self.on_ranges_changed: Callable[[], None] = lambda: None
        """Called when ranges must be attached, detached or isolated."""
        self.on_wait: Callable[[], None] = lambda: None
        """Called when `check_waits` has become necessary."""

    # Assignments

    @property
    def generation(self) -> int:
        """The generation of the current assignment."""
        return self._order[1]

    def apply(self, assignment: Assignment) -> bool:
        """Apply an assignment. Return False if it is older than the current one."""
        order = (assignment.term, assignment.generation, assignment.epoch)
        if order < self._order:
            return False
        self._order, self.standby = order, assignment.standby
        self.restored = assignment.restored
        self.has_suspects = any(each.suspect_end or each.attempts for each in assignment.segments)
        kept: defaultdict[OwnedRange, list[AssignedSegment]] = defaultdict(list)
        added = []
        for assigned in self._without_released(assignment.segments):
            owned = find_part(self.segments.get(assigned.segment_id, ()), assigned.hashes[0])
            if owned and owned.generation == assigned.generation and owned.key.contains(_key_of(assigned)):
                kept[owned].append(assigned)
            else:
                added.append(assigned)
        for owned in list(self.owned.values()):
            if owned in kept:
                self._update(owned, kept[owned])
            else:
                self.discard(owned)
        for assigned in added:
            self._replace(assigned.segment_id, None, [self._make_range(assigned)])
        return True

    def _without_released(self, listed: Iterable[AssignedSegment]) -> list[AssignedSegment]:
        """Leave out what was released, and forget the releases that have taken effect."""
        releases = defaultdict(list)
        for frame in self.released:
            releases[frame.segment_id, frame.generation].append(frame)
        remaining, pending = [], []
        for assigned in listed:
            first, last = assigned.hashes
            candidates = releases.get((assigned.segment_id, assigned.generation), ())
            if frames := [each for each in candidates if each.hashes[0] <= first and last <= each.hashes[1]]:
                pending += frames
            else:
                remaining.append(assigned)
        self.released = list(dict.fromkeys(pending))
        return remaining

    def _update(self, owned: OwnedRange, parts: Sequence[AssignedSegment]) -> None:
        if owned.assigned.url != parts[0].url:
            owned.on_connection_lost()
        owned.assigned, owned.suspended = parts[0], False
        owned.parts = () if parts[0].hashes == owned.key.hashes else parts
        self._drop_skipped(owned, merge_ranges(run for each in parts for run in each.skipped))
        has_lost_part = sum(_key_of(each).size for each in parts) < owned.key.size
        if has_lost_part and not owned.is_divisible:
            self.rewind(owned)
        else:
            self.review(owned)

    def _drop_skipped(self, owned: OwnedRange, skipped: Ranges) -> None:
        for first, end in subtract_ranges(skipped, owned.skipped):
            if first <= owned.acknowledged:
                owned.acknowledge(end)
            else:
                for offset in list(owned.unfinished_offsets(first, end)):
                    owned.acknowledge_one(offset)
            if end > owned.consumed:  # The server leaves them out when the range is attached again.
                self._clear_buffer(owned)
        owned.skipped = skipped

    def _replace(self, segment_id: int, old: OwnedRange | None, new: Sequence[OwnedRange]) -> None:
        others = [each for each in self.segments.get(segment_id, ()) if each is not old]
        if ranges := sorted([*others, *new], key=attrgetter("key")):
            self.segments[segment_id] = ranges
        else:
            del self.segments[segment_id]
        self.buffered_bytes += sum(each.buffered_bytes for each in new)
        if old is not None:
            del self.owned[old.key]
            self._clear_buffer(old)
            self._releasable.pop(old, None)
            self.waits.pop(old, None)
        for owned in new:
            self.owned[owned.key] = owned
            owned.is_segment_paused = segment_id in self._paused_segments
            if owned.buffer:
                self._rotation.append(owned)
            if owned.rewound:
                self.rewound.append(owned)
            self.review(owned)

    def discard(self, owned: OwnedRange) -> None:
        """Drop a range and its buffered messages."""
        if self.has(owned):
            self._replace(owned.segment_id, owned, ())

    def discard_all(self) -> None:
        for owned in list(self.owned.values()):
            self.discard(owned)

    def has(self, owned: OwnedRange) -> bool:
        return self.owned.get(owned.key) is owned

    def find(self, message: Message) -> OwnedRange | None:
        """Return a message's range, if the message can still be acknowledged. Any thread may call this."""
        ranges = self.segments.get(message.message_id.segment_id)
        if ranges is None:
            return None
        owned = ranges[0] if ranges[0].is_whole else find_part(ranges, hash_of(message))
        return None if owned is None or owned.generation != message.generation or owned.rewound else owned

    def find_parts(self, key: KeyRange, generation: int) -> list[OwnedRange]:
        """Return what is left of a range that may have been divided."""
        ranges = [self.owned[key]] if key in self.owned else self.segments.get(key.segment_id, ())
        return [
            each
            for each in ranges
            if each.generation == generation and not each.rewound and key.contains(each.key)
        ]

    def group(self, messages: Iterable[Message]) -> tuple[dict[OwnedRange, list[int]], set[int]]:
        """Return the offsets by range, and the segments of messages that can no longer be acknowledged."""
        groups: dict[OwnedRange, list[int]] = {}
        lost: set[int] = set()
        whole: dict[int, tuple[int, list[int]]] = {}  # Saves a call per message.
        for message in messages:
            message_id = message.message_id
            if (known := whole.get(message_id.segment_id)) and known[0] == message.generation:
                known[1].append(message_id.offset)
            elif owned := self.find(message):
                groups.setdefault(owned, []).append(message_id.offset)
                if owned.is_whole:
                    whole[owned.segment_id] = owned.generation, groups[owned]
            else:
                lost.add(message_id.segment_id)
        return groups, lost

    # Divisions, handovers and stuck keys

    def review(self, owned: OwnedRange) -> None:
        """Take the next step of a range's division or handover, if its state now allows one."""
        if not self.has(owned):
            return
        if owned.parts and (owned.rewound or owned.is_divisible):
            self._divide(owned)
            return
        if owned.ledger.given_back:
            self._set_handover(owned, Handover.DRAINING)
        elif not (owned.assigned.releasing or any(each.releasing for each in owned.parts)):
            self._set_handover(owned, None)
        elif owned.handover is None or not owned.has_unfinished:
            self._set_handover(owned, Handover.DRAINING)
        if not (owned.handover or owned.paused or owned.end_offset is not None or owned.has_many_gaps):
            self.waits.pop(owned, None)
        elif owned.acknowledges and owned not in self.waits:
            self.waits[owned] = Wait(owned)
            self.on_wait()
        if owned.acknowledges and owned.may_be_released:
            self._releasable[owned] = None

    def _divide(self, owned: OwnedRange) -> None:
        if any(message.encrypted for message in owned.buffer):  # No part may pass its hidden keys.
            self._clear_buffer(owned)
        self._replace(owned.segment_id, owned, owned.divide())
        self.on_ranges_changed()

    def _set_handover(self, owned: OwnedRange, handover: Handover | None) -> None:
        if handover is not owned.handover:
            owned.handover = handover
            if handover is Handover.DRAINING:
                self._clear_buffer(owned)
            self.on_ranges_changed()

    def check_waits(self, now: float) -> None:
        """Act on the ranges that have waited too long for an acknowledgement."""
        for owned, wait in self.waits.items():
            if wait.observe(now):
                self._set_handover(owned, wait.choose_handover(now, is_idle=not self._rotation))
                if stuck := wait.find_stuck(now):
                    self._isolate(owned, stuck)
                    if owned.is_exhausted:
                        owned.acknowledge_gaps()

    def _isolate(self, owned: OwnedRange, hashes: Iterable[int]) -> None:
        if owned.key.size > 1:
            owned.stuck = sorted({*owned.stuck, *hashes})
            self.on_ranges_changed()

    @property
    def has_releasable(self) -> bool:
        return bool(self._releasable)

    def take_releasable(self) -> list[OwnedRange]:
        """Return the ranges whose handover can finish, without scanning all ranges."""
        releasable, self._releasable = self._releasable, {}
        return [owned for owned in releasable if owned.may_be_released]

    def release(self, owned: OwnedRange, position: int | None = None) -> Released:
        """Give up a range for the rest of its generation. Return the frame that says so."""
        self.discard(owned)
        frame = Released(
            segment_id=owned.segment_id,
            generation=owned.generation,
            hashes=owned.key.hashes,
            position=position,
        )
        self.released.append(frame)
        self.on_wait()
        return frame

    def give_back(self, message: Message) -> None:
        if owned := self.find(message):
            owned.ledger.give_back(message.message_id.offset)
            self.review(owned)
            self.on_ranges_changed()

    def take_suspect(self, message: Message) -> LastAttempt | None:
        if (owned := self.find(message)) is None:
            return None
        offset = message.message_id.offset
        if offset in owned.attempts:
            return owned.attempts.pop(offset)
        limit = max(MIN_SUSPECTS_PER_RANGE, MAX_SUSPECTS // len(self.owned))
        if offset >= owned.assigned.suspect_end or owned.suspects_taken >= limit:
            return None
        owned.suspects_taken += 1
        return LastAttempt()

    def set_paused(self, message: Message, paused: bool) -> None:
        """Stop or resume reading a message's hash. Until that is isolated, its whole range stops."""
        if owned := self.find(message):
            if paused:
                owned.paused[message.message_id.offset] = hash_of(message)
                self._clear_buffer(owned)
                self._isolate(owned, [hash_of(message)])
            else:
                owned.paused.pop(message.message_id.offset, None)
            self.review(owned)
            self.on_ranges_changed()

    def set_segment_paused(self, segment_id: int, paused: bool) -> None:
        (self._paused_segments.add if paused else self._paused_segments.discard)(segment_id)
        for owned in self.segments.get(segment_id, ()):
            owned.is_segment_paused = paused
            if paused:
                self._clear_buffer(owned)
        self.on_ranges_changed()

    def rewind(self, owned: OwnedRange) -> None:
        """Drop the buffered messages and ignore later ones, so that none overtakes the redelivery."""
        self._clear_buffer(owned)
        owned.rewound = True
        self.rewound.append(owned)
        self.review(owned)

    # Messages

    def share_prefetch(self, owned: OwnedRange, prefetch: int) -> int:
        """Return a range's part of its segment's limit. Half is divided evenly, and half by size."""
        ranges = self.segments[owned.segment_id]
        by_size = prefetch * owned.key.size // KEYSPACE_SIZE
        return max(1, (prefetch // len(ranges) + by_size) // 2)

    @property
    def _remembered_per_range(self) -> int:
        return max(MIN_REMEMBERED_PER_RANGE, MAX_REMEMBERED // len(self.owned))

    def deliver(self, delivery: Delivery) -> None:
        """Buffer a delivery, unless it belongs to an earlier generation."""
        owned = self.owned.get(KeyRange(delivery.segment_id, delivery.hashes))
        if owned is not None and owned.generation == delivery.generation and not owned.rewound:
            was_empty, before_bytes = not owned.buffer, owned.buffered_bytes
            with locate_batch_errors(delivery.segment_id, delivery.base_offset):
                owned.deliver(delivery, self._topic)
            if owned.ledger.frontier < owned.consumed:
                owned.forget_keys(self._remembered_per_range)
            self.buffered_bytes += owned.buffered_bytes - before_bytes
            if was_empty and owned.buffer:
                self._rotation.append(owned)

    def _clear_buffer(self, owned: OwnedRange) -> None:
        if owned.buffer:
            self._rotation.remove(owned)
            self._free_bytes(owned.buffered_bytes)
        owned.clear_buffer()

    def _free_bytes(self, size_bytes: int) -> None:
        self.buffered_bytes -= size_bytes
        for callback in self.on_bytes_freed:
            callback()

    def peek(self, limit: int) -> list[Message]:
        """Return the messages that `next_messages` would, and leave them in the buffer."""
        return list(islice(chain.from_iterable(owned.buffer for owned in self._rotation), limit))

    def next_message(self) -> Message | None:
        """Return the next prefetched message, if any, rotating through the ranges."""
        if not self._rotation:
            return None
        owned = self._rotation[0]
        if not owned.has_turn:
            self._begin_turn(owned)
        before_bytes = owned.buffered_bytes
        try:
            return owned.pop_message()
        finally:
            self._rotate(owned, before_bytes)

    def next_messages(self, limit: int) -> list[Message]:
        """Return up to `limit` prefetched messages. Each range in turn gives as many as it has."""
        messages: list[Message] = []
        while self._rotation and len(messages) < limit:
            owned = self._rotation[0]
            if not owned.has_turn:
                self._begin_turn(owned)
            before_bytes = owned.buffered_bytes
            try:
                messages += owned.pop_messages(limit - len(messages))
            finally:
                self._rotate(owned, before_bytes)
        return messages

    def _rotate(self, owned: OwnedRange, before_bytes: int) -> None:
        if owned.buffer:
            self._rotation.rotate(-1)
        else:
            self._rotation.popleft()
        if owned.buffered_bytes != before_bytes:
            self._free_bytes(before_bytes - owned.buffered_bytes)

    @property
    def waiting_count(self) -> int:
        return sum(len(owned.buffer) for owned in self.owned.values())

    @property
    def is_feeding(self) -> bool:
        """Whether an acknowledgement could cause buffered messages to be handed over."""
        return any(owned.handover and owned.buffer for owned in self.waits)

    def _begin_turn(self, owned: OwnedRange) -> None:
        for each in self.segments[owned.segment_id]:
            each.has_turn = False
        owned.begin_turn(next(self._turn_numbers), keep=self._remembered_per_range)

    # Acknowledgements

    def positions(self) -> list[RangePosition]:
        """Return the position after the last consumed message of each range."""
        return [RangePosition(each.key, each.generation, each.consumed) for each in self.owned.values()]

    def find_covered(self, groups: Mapping[OwnedRange, Iterable[int]]) -> dict[OwnedRange, int]:
        """Return the positions that a cumulative acknowledgement of these offsets implies.

        It covers what the application received earlier from any range of the same segment.
        """
        positions = {owned: max(offsets) + 1 for owned, offsets in groups.items()}
        latest: dict[int, tuple[int, int]] = {}
        for owned, position in positions.items():
            if len(self.segments[owned.segment_id]) > 1:
                moment = owned.find_turn(position - 1), position
                latest[owned.segment_id] = max(moment, latest.get(owned.segment_id, moment))
        for segment_id, moment in latest.items():
            for each in self.segments[segment_id]:
                if (each.ledger.frontier < each.consumed or each.ledger.overtaken) and not each.rewound:
                    positions[each] = max(each.consumed_by(*moment), positions.get(each, 0))
        return positions

    def acknowledge(self, message: Message) -> bool:
        """Acknowledge cumulatively. Return False if the message's range has been reassigned."""
        message_id = message.message_id
        if (ranges := self.segments.get(message_id.segment_id)) is None:
            return False
        owned = ranges[0]
        if not owned.is_whole or owned.handover or owned.rewound or owned.generation != message.generation:
            return self.acknowledge_messages((message,))
        owned.acknowledge(message_id.offset + 1)
        return True

    def acknowledge_messages(self, messages: Iterable[Message]) -> bool:
        """Acknowledge cumulatively. Return False if the range of any message has been reassigned."""
        groups, lost = self.group(messages)
        for owned, position in self.find_covered(groups).items():
            self._acknowledge(owned, position)
        return not lost

    def acknowledge_positions(self, positions: Iterable[RangePosition]) -> None:
        for key, generation, position in positions:
            for owned in self.find_parts(key, generation):
                self._acknowledge(owned, position)

    def _acknowledge(self, owned: OwnedRange, position: int) -> None:
        owned.acknowledge(position)
        if owned.handover:
            self.review(owned)

    def acknowledge_individually(self, message: Message) -> bool:
        if (owned := self.find(message)) is None:
            return False
        owned.acknowledge_one(message.message_id.offset)
        if owned.handover or (owned.has_many_gaps and owned not in self.waits):
            self.review(owned)
        return True

    @property
    def unconfirmed(self) -> list[OwnedRange]:
        """The ranges with acknowledgements that the server has not confirmed."""
        return [owned for owned in self.owned.values() if owned.unconfirmed]


def _key_of(assigned: AssignedSegment) -> KeyRange:
    return KeyRange(assigned.segment_id, assigned.hashes)
