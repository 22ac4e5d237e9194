"""A stream consumer's assignments, prefetched messages and acknowledgements. Performs no I/O.

A consumer gets assignments and claimed messages from the topic's leader, and the messages of its key ranges
from any number of nodes. When a key fails, its later messages can be in any of those sockets. The rule of
ordered delivery is therefore applied here, at the moment when the application takes a message.
`scalable.domain.subscriptions.pending` has the rule, and defines *pending*, *held* and *blocked*.

A message is *unfinished* from that moment until the application acknowledges it. It belongs to an
`OwnedRange`, or to a `HeldRange` once it is pending. `find` tells which.

Invariants:

* Claimed messages go to the application first. They are older than anything of their keys in the ranges.
* If the subscription has pending messages, a new range is not read until its blocked keys are loaded.
* A range passes a pending message as if it were acknowledged. The server would lose the message if it learned
  that first, so while `pending` has unconfirmed changes, acknowledgements leave only through `start_sync`.
* A stream's range is released only when it has no unfinished messages, and the server has confirmed that.

Example of a handover: the application is working on offset 0 of a range, and 2, 3 and 5 are buffered.

1. `apply` finds the range marked as releasing, and drops 2, 3 and 5. The fetcher detaches the range.
2. A second later, `check_waits` moves 0 to a `HeldRange`.
3. `start_sync` reports 0 as held, together with the position that passes it.
4. After `on_synced`, `take_releasable` returns the range. Its next owner reads 2, 3 and 5.
5. The application acknowledges 0 as usual. The next `start_sync` reports that, which frees the key.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import chain, count, islice
from operator import attrgetter
from sys import maxsize
from typing import NamedTuple

from msgspec.structs import replace

from scalable.client.consumer.base import LastAttempt, locate_batch_errors
from scalable.client.consumer.message import Message
from scalable.client.consumer.stream.held import HeldRange, Holdings
from scalable.client.consumer.stream.owned_range import (
    OwnedRange,
    decode_messages,
    find_part,
    hash_of,
    key_id_of,
    locate,
)
from scalable.client.consumer.stream.waits import Wait
from scalable.domain.keyspace import KEYSPACE_SIZE, bucket_hash
from scalable.domain.names import TopicName
from scalable.domain.ranges import Ranges, merge_ranges, subtract_ranges
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.domain.subscriptions.pending import (
    HOLD_AFTER_SECONDS,
    MAX_HELD_MESSAGES,
    Attempt,
    Claim,
    PendingMessages,
    RangeProgress,
    Record,
    SyncRequest,
    SyncResponse,
    Verdict,
)
from scalable.wire.frames import Ack, AssignedSegment, Assignment, Delivery, Released

MAX_REMEMBERED = 200_000
"""For about this many unacknowledged messages, a consumer knows the keys and the order across ranges."""
MIN_REMEMBERED_PER_RANGE = 4_096
MAX_SUSPECTS = 1_000
"""After a crash, about this many of the oldest messages are suspects. The rest run at full speed."""
MIN_SUSPECTS_PER_RANGE = 50
MAX_HELD_PER_RANGE = 10_000
"""With more unfinished messages, a range waits for the application's commit, as a Kafka partition does."""

AnyRange = OwnedRange | HeldRange


class RangePosition(NamedTuple):
    """A position in a key range. It stays valid for the parts that keep the generation."""

    key: KeyRange
    generation: int
    position: int


class RangeObserver:
    """Follows the ranges for the application's callbacks. This one is for a consumer that has none."""

    def on_replaced(self, old: OwnedRange | None, new: Sequence[OwnedRange]) -> None:
        """A range was added, divided or removed."""

    def on_lost(self, owned: OwnedRange) -> None:
        """A range's unfinished messages will be delivered again."""

    def on_all_lost(self) -> None:
        """So will all others, including the held ones."""

    def may_release(self, owned: OwnedRange) -> bool:
        return True

    def may_claim(self) -> bool:
        return True


class StreamReceiveQueue:
    """Buffers messages from the assigned key ranges until the application receives them."""

    def __init__(
        self, topic: TopicName, make_range: Callable[[AssignedSegment], OwnedRange] = OwnedRange
    ) -> None:
        self._topic, self._make_range = topic, make_range
        self._version: tuple[int, int, int] = (-1, -1, -1)
        self.restored = 0
        self.standby = self._has_suspects = self._is_exclusive = False
        self.owned: dict[KeyRange, OwnedRange] = {}
        self.segments: dict[int, Sequence[OwnedRange]] = {}
        """The sorted ranges of each segment. Other threads read them, so they are replaced in one step."""
        self._rotation: deque[OwnedRange] = deque()
        """The ranges that have buffered messages, in round-robin order."""
        self._paused_segments: set[int] = set()
        self._are_claims_paused = False
        self._turn_numbers = count()
        self._releasable: dict[OwnedRange, None] = {}
        self.released: list[Released] = []
        """The releases that the assignment does not reflect yet."""
        self.rewound: list[OwnedRange] = []
        """The ranges whose redelivery is yet to be requested."""
        self.waits: dict[OwnedRange, Wait] = {}
        """The ranges whose unfinished messages can delay a handover or the children of a segment."""
        self._held_wait = Wait()
        self.on_sync_due: Callable[[], None] = lambda: None
        """Called when `next_sync_at` may have changed."""
        self.pending = PendingMessages(lambda: self.on_sync_due())  # noqa: PLW0108 - the callback is replaced
        self.held = Holdings(self.pending)
        self.observer = RangeObserver()
        self.buffered_bytes = 0
        self.on_bytes_freed: list[Callable[[], None]] = []
        self.on_ranges_changed: Callable[[], None] = lambda: None
        """Called when ranges must be attached or detached."""
        self.on_wait: Callable[[], None] = lambda: None
        """Called when `check_waits` has become necessary."""

    # Assignments

    @property
    def generation(self) -> int:
        """The generation of the current assignment."""
        return self._version[1]

    def apply(self, assignment: Assignment) -> bool:
        """Apply an assignment. Return False if it is older than the current one.

        An assignment lists all of the consumer's ranges. One that lies within a known range and has its
        generation continues that range, perhaps as a part of a division. Any other starts afresh.
        """
        version = (assignment.term, assignment.generation, assignment.epoch)
        if version < self._version:
            return False

        self._version, self.standby = version, assignment.standby
        self.restored, self._is_exclusive = assignment.restored, assignment.exclusive
        self._has_suspects = any(each.suspect_end for each in assignment.segments)

        if assignment.member_epoch != self.pending.member_epoch:
            self.discard_all()
            self.pending.reset(assignment.member_epoch)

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
            elif any(map(owned.key.overlaps, map(_key_of, added))):  # It starts again, as after a seek.
                self.discard(owned)
            else:
                self._replace(owned.segment_id, owned, ())

        for assigned in added:
            owned = self._make_range(assigned)
            if assignment.has_pending:
                owned.keys_sync_id = self.pending.load_keys()
            self._replace(assigned.segment_id, None, [owned])
        return True

    def _without_released(self, listed: Iterable[AssignedSegment]) -> list[AssignedSegment]:
        """Leave out what was released, and forget the releases that have taken effect."""
        releases = defaultdict(list)
        for frame in self.released:
            releases[frame.segment_id, frame.generation].append(frame)

        remaining, still_listed = [], []
        for assigned in listed:
            first, last = assigned.hashes
            candidates = releases.get((assigned.segment_id, assigned.generation), ())
            if frames := [each for each in candidates if each.hashes[0] <= first and last <= each.hashes[1]]:
                still_listed += frames
            else:
                remaining.append(assigned)

        self.released = list(dict.fromkeys(still_listed))
        return remaining

    def _update(self, owned: OwnedRange, parts: Sequence[AssignedSegment]) -> None:
        """Continue a range. `parts` is what the assignment lists of it: the range itself, or its parts."""
        if owned.assigned.url != parts[0].url:
            owned.on_connection_lost()
        owned.assigned, owned.suspended = parts[0], False
        owned.parts = () if parts[0].hashes == owned.key.hashes else parts

        self._drop_skipped(owned, merge_ranges(run for each in parts for run in each.skipped))

        has_lost_part = sum(_key_of(each).size for each in parts) < owned.key.size
        # If a part is gone and its messages cannot be separated from the rest, all must be read again.
        if has_lost_part and not owned.is_divisible:
            self.rewind(owned)
        else:
            self.review(owned)

    def _drop_skipped(self, owned: OwnedRange, skipped: Ranges) -> None:
        """Treat the offsets that an operator has newly skipped as acknowledged, wherever they are."""
        for first, end in subtract_ranges(skipped, owned.skipped):
            if first <= owned.acknowledged:
                owned.acknowledge(end)
            else:
                for offset in list(owned.unfinished_offsets(first, end)):
                    owned.acknowledge_one(offset)

            for held in [each for each in self.held if each.segment_id == owned.segment_id]:
                for offset in list(held.unfinished_offsets(first, end)):
                    held.acknowledge_one(offset)
            # The skip may also cover claimed messages that the application has not received.
            self.held.give_back(self.held.buffer)

            if end > owned.consumed:  # The server leaves them out when the range is attached again.
                self._clear_buffer(owned)

        owned.skipped = skipped

    def _replace(self, segment_id: int, old: OwnedRange | None, new: Sequence[OwnedRange]) -> None:
        """Add a range (no `old`), remove one (no `new`), or exchange one for its parts."""
        self.observer.on_replaced(old, new)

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
            self.on_sync_due()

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
            self.observer.on_lost(owned)
            self._replace(owned.segment_id, owned, ())

    def discard_all(self) -> None:
        """Drop everything, because the consumer's session or member epoch has ended."""
        self.observer.on_all_lost()
        for owned in list(self.owned.values()):
            self.discard(owned)

        self.held.forget_all()
        self.pending.reset(self.pending.member_epoch)

    def has(self, owned: OwnedRange) -> bool:
        return self.owned.get(owned.key) is owned

    def is_current(self, found: AnyRange) -> bool:
        """Return whether a range's messages can still be acknowledged."""
        return bool(found.key_ids) if isinstance(found, HeldRange) else self.has(found) and not found.rewound

    def list_ranges(self) -> list[AnyRange]:
        return [*self.owned.values(), *self.held]

    def find(self, message: Message) -> AnyRange | None:
        """Return a message's range, if the message can still be acknowledged. Any thread may call this."""
        # The event loop can hold the message and release its range between the first two lookups.
        return self.held.find(message) or self._find_owned(message) or self.held.find(message)

    def _find_owned(self, message: Message) -> OwnedRange | None:
        ranges = self.segments.get(message.message_id.segment_id)
        if ranges is None:
            return None

        owned = ranges[0] if ranges[0].is_whole else find_part(ranges, hash_of(message))
        return None if owned is None or owned.generation != message.generation or owned.rewound else owned

    def find_parts(self, key: KeyRange, generation: int) -> list[AnyRange]:
        """Return what is left of a range that may have been divided or released."""
        owned = [self.owned[key]] if key in self.owned else self.segments.get(key.segment_id, ())
        parts: list[AnyRange] = [each for each in owned if each.generation == generation and not each.rewound]
        parts += self.held.ranges.get(generation, ())
        return [each for each in parts if key.contains(each.key)]

    def group(self, messages: Iterable[Message]) -> tuple[dict[AnyRange, list[int]], set[int]]:
        """Return the offsets by range, and the segments of messages that can no longer be acknowledged."""
        groups: dict[AnyRange, list[int]] = {}
        lost: set[int] = set()
        whole: dict[int, tuple[int, list[int]]] = {}  # Saves a call per message.
        for message in messages:
            message_id = message.message_id
            if (known := whole.get(message_id.segment_id)) and known[0] == message.generation:
                known[1].append(message_id.offset)
            elif owned := self.find(message):
                groups.setdefault(owned, []).append(message_id.offset)
                if isinstance(owned, OwnedRange) and owned.is_whole and not self.held.ranges:
                    whole[owned.segment_id] = owned.generation, groups[owned]
            else:
                lost.add(message_id.segment_id)
        return groups, lost

    # Divisions and handovers

    def review(self, owned: AnyRange) -> None:
        """Take the next step of a range's division or handover, if its state now allows one.

        A division comes first, because only some parts may have to move. A range that is releasing or has
        ended gets a timer for `check_waits`. Once nothing is unfinished, `take_releasable` returns a
        releasing one. A checkpoint consumer never `acknowledges`, and releases its segments itself.
        """
        if isinstance(owned, HeldRange) or not self.has(owned):
            return

        # Each unfinished message must go to its part, unless the range is rewound and reads them all again.
        if owned.parts and (owned.rewound or owned.is_divisible):
            self._divide(owned)
            return

        self._set_releasing(owned, owned.assigned.releasing or any(each.releasing for each in owned.parts))

        if not (owned.is_releasing or owned.end_offset is not None):
            self.waits.pop(owned, None)
        elif owned.acknowledges and owned not in self.waits:
            self.waits[owned] = Wait()
            self.on_wait()

        if owned.acknowledges and owned.may_be_released:
            self._releasable[owned] = None

    def _divide(self, owned: OwnedRange) -> None:
        if any(message.encrypted for message in owned.buffer):  # No part may pass its hidden keys.
            self._clear_buffer(owned)

        self._replace(owned.segment_id, owned, owned.divide())
        self.on_ranges_changed()

    def _set_releasing(self, owned: OwnedRange, is_releasing: bool) -> None:
        """Begin or cancel a handover. What the application has not received is left to the next owner."""
        if is_releasing != owned.is_releasing:
            owned.is_releasing = is_releasing
            if is_releasing:
                self._clear_buffer(owned)
                self.held.give_back(self.held.buffer)
                for held in self.held:
                    held.recall(owned)
            self.on_ranges_changed()

    @property
    def has_waits(self) -> bool:
        return bool(self.waits or self.pending.is_awaited)

    def check_waits(self, now: float) -> None:
        """Hold the unfinished messages that delay a handover or the children of a segment."""
        for owned, wait in self.waits.items():
            is_awaited = (owned.is_releasing or owned.is_exhausted) and not owned.rewound
            is_free = owned.reserved_from == maxsize  # No transaction has reserved any of its messages.
            wait.observe(next(owned.unfinished_offsets(), None) if is_awaited and is_free else None, now)

            if now >= wait.started_at + HOLD_AFTER_SECONDS and not self._is_exclusive:
                self._hold_unfinished(owned)

        # Another consumer may wait for a key that this one holds. Time that too, for `list_overdue`.
        progress = self.pending.held_count, sum(each.consumed for each in self.owned.values())
        self._held_wait.observe(progress if self.pending.is_awaited and self.held.ranges else None, now)

    def _hold_unfinished(self, owned: OwnedRange) -> None:
        """Hold all of a range's unfinished messages, or none if they are too many or a key is unknown."""
        limit = MAX_HELD_PER_RANGE + len(owned.ledger.overtaken)  # Those already have rows in the cursor.
        limit = max(0, min(limit, MAX_HELD_MESSAGES - self.pending.held_count))

        entries = list(islice(owned.ledger.unfinished(owned.consumed), limit + 1))
        key_ids = {offset: key_id for offset, key_id in entries if key_id is not None}
        if len(key_ids) == len(entries) <= limit:
            self.held.hold(owned, key_ids, self._end_turns())

    def list_overdue(self, now: float, limit_seconds: float) -> list[AnyRange]:
        """Return the ranges whose messages have delayed others for too long, once in each such period."""
        overdue = [owned for owned, wait in self.waits.items() if wait.is_overdue(now, limit_seconds)]
        return [*overdue, *(self.held if self._held_wait.is_overdue(now, limit_seconds) else ())]

    @property
    def has_releasable(self) -> bool:
        return bool(self._releasable)

    def take_releasable(self) -> list[OwnedRange]:
        """Return the ranges whose handover can finish, without scanning all ranges."""
        releasable, self._releasable = self._releasable, {}
        return [owned for owned in releasable if owned.may_be_released and self.observer.may_release(owned)]

    def release(self, owned: OwnedRange, position: int | None = None) -> Released:
        """Give up a range for the rest of its generation. Return the frame that says so."""
        if self.has(owned):
            self._replace(owned.segment_id, owned, ())

        frame = Released(
            segment_id=owned.segment_id,
            generation=owned.generation,
            hashes=owned.key.hashes,
            position=position,
        )
        self.released.append(frame)
        self.on_wait()
        return frame

    def set_segment_paused(self, segment_id: int, paused: bool) -> None:
        (self._paused_segments.add if paused else self._paused_segments.discard)(segment_id)

        for owned in self.segments.get(segment_id, ()):
            owned.is_segment_paused = paused
            if paused:
                self._clear_buffer(owned)

        self.on_ranges_changed()
        self.on_sync_due()

    def rewind(self, owned: AnyRange) -> None:
        """Drop the buffered messages and ignore later ones, so that none overtakes the redelivery."""
        if isinstance(owned, HeldRange):  # Any range can have later messages of its keys.
            self.observer.on_all_lost()
            self.held.give_back_all()
            for each in [each for each in self.owned.values() if each.has_unfinished and not each.rewound]:
                self.rewind(each)
            return

        self._clear_buffer(owned)
        self.observer.on_lost(owned)
        owned.rewound = True
        self.rewound.append(owned)
        self.review(owned)

    # A worker's messages
    #
    # `messages` are the oldest unfinished ones of a key, in order.

    def hold(self, messages: Sequence[Message]) -> None:
        """Make messages pending, with this consumer as their holder."""
        for owned, offsets in self.group(messages)[0].items():
            if isinstance(owned, OwnedRange) and (
                unfinished := list(filter(owned.is_unacknowledged, offsets))
            ):
                self.held.hold(owned, dict.fromkeys(unfinished, key_id_of(messages[0])), self._end_turns())

    def is_unfinished(self, message: Message) -> bool:
        found = self.find(message)
        return found is not None and found.is_unacknowledged(message.message_id.offset)

    def is_recalled(self, message: Message) -> bool:
        """Return whether a worker must not start a message: it is lost, finished or being handed over."""
        found, offset = self.find(message), message.message_id.offset
        return found is None or not found.is_unacknowledged(offset) or found.is_recalled(offset)

    def give_back(self, messages: Sequence[Message], *, keep: int = 0) -> None:
        """Leave all but the first `keep` messages, and all later ones, to whoever claims the key next."""
        self.hold(messages)
        self.held.give_back(map(locate, filter(self.is_unfinished, messages[keep:])))

    def pause(self, messages: Sequence[Message]) -> None:
        """Keep these messages of a slow key, and leave its later ones on the server until `resume`."""
        self.hold(messages)
        if held := list(filter(self.is_unfinished, messages)):
            self.held.forget(self.pending.pause(key_id_of(held[-1]), locate(held[-1])))

    def resume(self, message: Message) -> None:
        self.pending.resume(key_id_of(message))

    def set_claims_paused(self, paused: bool) -> None:
        self._are_claims_paused = paused
        self.on_sync_due()

    def record_attempt(self, message: Message, attempt: LastAttempt) -> None:
        """Make a message pending, with an attempt that whoever claims it next will see."""
        if self.is_unfinished(message):
            self.hold([message])
            stored = Attempt(locate(message), attempt.state, attempt.failures, attempt.error)
            self.pending.record_attempt(key_id_of(message), stored, attempt.due_at)

    def take_history(self, message: Message) -> tuple[bool, Attempt | None]:
        """Return whether a message may have crashed a consumer, and its last attempt.

        A claimed message brings both from the server. Of a range whose last owner vanished, the first few
        messages before `suspect_end` are suspects. Each call counts towards those few, so ask only once.
        """
        if self.held.claims and self.held.find(message) and (claim := self.held.claims.get(locate(message))):
            return claim.is_suspect or bool(claim.attempt and claim.attempt.state != "waiting"), claim.attempt
        if not self._has_suspects or (owned := self._find_owned(message)) is None:
            return False, None
        owned.suspects_taken += 1
        limit = max(MIN_SUSPECTS_PER_RANGE, MAX_SUSPECTS // len(self.owned))
        return message.message_id.offset < owned.assigned.suspect_end and owned.suspects_taken <= limit, None

    # Requests about pending messages

    def take_acks(self, owned: OwnedRange) -> list[Ack]:
        """Return a range's unsent acknowledgements, unless they must go with `start_sync`."""
        return owned.take_acks() if self.pending.is_confirmed else []

    @property
    def _has_room(self) -> bool:
        """Whether the consumer should claim more pending messages now."""
        is_busy = self.held.buffer or self._paused_segments or self._are_claims_paused
        return not (is_busy or self._is_turn_of_ranges) and self.observer.may_claim()

    @property
    def _is_turn_of_ranges(self) -> bool:
        """Whether the ranges have not had their share since the last claim, and one of them can go on."""
        verdicts = (self.pending.decide(key_id_of(each.buffer[0])) for each in self._rotation)
        return self.pending.owed_messages > 0 and any(each is not Verdict.WAIT for each in verdicts)

    @property
    def next_sync_at(self) -> float:
        return self.pending.next_request_at(has_room=self._has_room)

    def start_sync(self, now: float, *, max_messages: int) -> SyncRequest:
        """Build the next request. It names every range, because those decide which keys can be claimed.

        A request with changes also repeats the acknowledgements that are in flight to other nodes. Otherwise,
        a successor could claim a message while an earlier one of its key still counts as unacknowledged.
        """
        ranges = []
        for owned in self.owned.values():
            acks = []
            if not self.pending.is_confirmed:
                owned.ledger.resend()
                acks = [(each.position, each.ranges) for each in owned.take_acks()]
            ranges += [RangeProgress(*owned.key, owned.generation, *each) for each in acks or [(0, [])]]
        return self.pending.start_request(ranges, max_messages=max_messages * self._has_room, now=now)

    def on_synced(self, response: SyncResponse, deliveries: Iterable[Delivery], now: float) -> None:
        """Apply a response: buffer its claimed messages, and let the ranges go on that waited for it.

        If it has `lost` records, the server stored nothing. Their ranges are dropped, and the other ranges
        send their acknowledgements again.
        """
        request = self.pending.request
        if request is None or request.request_id != response.request_id:
            return
        if response.is_fenced:
            self.discard_all()
            return

        self._add_claims(self.pending.on_response(response, now), deliveries, -response.request_id)
        for record in response.lost:
            self.held.forget([record.location])
            owned = find_part(self.segments.get(record.location[0], ()), bucket_hash(record.key_id))
            if owned and owned.generation == record.generation:
                self.discard(owned)

        for each in request.ranges:
            owned = self.owned.get(KeyRange(each.segment_id, each.hashes))
            if owned and response.lost:
                owned.ledger.resend()
            elif owned and owned.generation == each.generation:
                owned.ledger.confirm(each.position, each.ranges)

        for owned in list(self.owned.values()):
            owned.on_synced(self.pending.confirmed_id)
            self.review(owned)
        self.on_ranges_changed()
        self.on_wait()

    def _add_claims(self, claims: Sequence[Claim], deliveries: Iterable[Delivery], generation: int) -> None:
        """Buffer claimed messages under a generation that no range has, so older copies are void."""
        messages = []
        for delivery in deliveries:
            with locate_batch_errors(delivery.segment_id, delivery.base_offset):
                messages += decode_messages(replace(delivery, generation=generation), self._topic)

        if claims:
            self._end_turns()
            self.held.add_claims(claims, messages, self._turn_numbers)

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
            self.on_sync_due()
        owned.clear_buffer()

    def _free_bytes(self, size_bytes: int) -> None:
        self.buffered_bytes -= size_bytes
        for callback in self.on_bytes_freed:
            callback()

    @property
    def _is_screening(self) -> bool:
        """Whether pending messages affect what comes next. If so, `peek` can set messages aside."""
        pending = self.pending
        return bool(self.held.buffer or pending.blocked or pending.bound or pending.owed_messages)

    def peek(self, limit: int) -> list[Message]:
        """Return the messages that `next_messages` would, and leave them in the buffer."""
        if self.held.buffer:
            return list(islice(self.held.buffer.values(), limit))
        if self._is_screening:
            return list(islice(chain.from_iterable(map(self._screen, list(self._rotation))), limit))
        return list(islice(chain.from_iterable(owned.buffer for owned in self._rotation), limit))

    def _screen(self, owned: OwnedRange) -> Iterator[Message]:
        """Yield the buffered messages that the rule allows. Set the others aside as late as possible.

        Only the head of a buffer can be set aside, and the application may not take all that it has peeked
        at. A blocked message behind a deliverable one therefore stays, until `take` or a later call gets
        there.
        """
        decide = self.pending.decide
        while owned.buffer and decide(key_id_of(owned.buffer[0])) is Verdict.SET_ASIDE:
            self._set_aside(owned)
        for message in owned.buffer:
            if (verdict := decide(key_id_of(message))) is Verdict.WAIT:
                return
            if verdict is Verdict.DELIVER:
                yield message

    def _set_aside(self, owned: OwnedRange) -> None:
        """Make the first buffered message pending, and let its range pass it."""
        message = self._pop(owned)
        self.pending.set_aside(Record(locate(message), owned.generation, key_id_of(message)))
        owned.records_sync_id = self.pending.covering_id
        owned.acknowledge_one(message.message_id.offset)

    def _pop(self, owned: OwnedRange) -> Message:
        """Remove the first buffered message of a range, wherever that range is in the rotation."""
        self._rotation.rotate(-self._rotation.index(owned))
        before_bytes, message = owned.buffered_bytes, owned.pop_message()
        self._rotate(owned, before_bytes)
        return message

    def take(self, messages: Sequence[Message]) -> None:
        """Record that the application has received the first messages of the last `peek`."""
        if self.held.buffer:
            self.held.take(len(messages))
            if not self.held.buffer:
                self.on_sync_due()
        elif self._is_screening:
            for message in messages:
                owned = self._find_owned(message)
                assert owned is not None
                if not owned.has_turn:
                    self._begin_turn(owned)
                while owned.buffer[0].message_id.offset < message.message_id.offset:
                    self._set_aside(owned)
                self._pop(owned)
                self.pending.on_delivered()
        else:
            self.next_messages(len(messages))

    def next_message(self) -> Message | None:
        """Return the next prefetched message, if any, rotating through the ranges."""
        pending = self.pending  # Repeating `_is_screening` saves a call per message.
        if self.held.buffer or pending.blocked or pending.bound or pending.owed_messages:
            return next(iter(self.next_messages(1)), None)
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
        if self._is_screening:
            self.take(messages := self.peek(limit))
            return messages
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
        """After the first range has given messages, move it to the end, and free its finished batches."""
        if owned.buffer:
            self._rotation.rotate(-1)
        else:
            self._rotation.popleft()

        if owned.buffered_bytes != before_bytes:
            self._free_bytes(before_bytes - owned.buffered_bytes)

    @property
    def waiting_count(self) -> int:
        return len(self.held.buffer) + sum(len(owned.buffer) for owned in self.owned.values())

    def _begin_turn(self, owned: OwnedRange) -> None:
        """Note that the segment's next messages come from this range. `find_covered` explains turns."""
        for each in self.segments[owned.segment_id]:
            each.has_turn = False
        owned.begin_turn(next(self._turn_numbers), keep=self._remembered_per_range)

    def _end_turns(self) -> int:
        """Return a number between the turns of the messages so far and those of all later ones."""
        for each in self.owned.values():
            each.has_turn = False
        return next(self._turn_numbers)

    # Acknowledgements

    def positions(self) -> list[RangePosition]:
        """Return the position after the last consumed message of each range."""
        return [RangePosition(each.key, each.generation, each.consumed) for each in self.list_ranges()]

    def find_covered(self, groups: Mapping[AnyRange, Iterable[int]]) -> dict[AnyRange, int]:
        """Return the positions that a cumulative acknowledgement of these offsets implies.

        It covers what the application received earlier from any range of the same segment. It also covers the
        earlier held messages of segments that have ended or moved, from which no later message may come.

        Offsets do not tell what was earlier. Suppose that the application received 1 and 4 from one range,
        and then 0 and 2 from another. Acknowledging 0 covers 1 and 4, but acknowledging 4 covers neither 0
        nor 2. Each such run from one range is a numbered *turn*, so a turn and a position identify a moment.
        """
        positions = {owned: max(offsets) + 1 for owned, offsets in groups.items()}
        latest: dict[int, tuple[int, int]] = {}
        for owned, position in positions.items():
            moment = owned.turns.find(position - 1), position
            latest[owned.segment_id] = max(moment, latest.get(owned.segment_id, moment))
        others: list[AnyRange] = [
            each
            for segment_id in latest
            for each in self.segments.get(segment_id, ())
            if (each.ledger.frontier < each.consumed or each.ledger.overtaken) and not each.rewound
        ]
        for held in self.held if latest else ():
            is_live = any(each.assigned.state == "ACTIVE" for each in self.segments.get(held.segment_id, ()))
            if not is_live and held.last_turn < max(latest.values())[0]:
                positions[held] = held.consumed
            elif held.segment_id in latest:
                others.append(held)
        for each in others:
            covered = each.turns.find_consumed(*latest[each.segment_id], each.consumed)
            positions[each] = max(covered, positions.get(each, 0))
        return positions

    def acknowledge(self, message: Message) -> bool:
        """Acknowledge cumulatively. Return False if the message's range has been reassigned.

        Usually, one range has the whole segment and nothing is held, so only its position moves. All other
        cases take the general path.
        """
        message_id = message.message_id
        if (ranges := self.segments.get(message_id.segment_id)) is None or self.held.ranges:
            return self.acknowledge_messages((message,))
        owned = ranges[0]
        if (
            not owned.is_whole
            or owned.is_releasing
            or owned.rewound
            or owned.generation != message.generation
        ):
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

    def _acknowledge(self, owned: AnyRange, position: int) -> None:
        owned.acknowledge(position)
        if isinstance(owned, OwnedRange) and owned.is_releasing:
            self.review(owned)

    def acknowledge_individually(self, message: Message) -> bool:
        if (owned := self.find(message)) is None:
            return False

        owned.acknowledge_one(message.message_id.offset)
        if isinstance(owned, OwnedRange) and owned.is_releasing:
            self.review(owned)
        return True

    @property
    def unconfirmed(self) -> list[OwnedRange]:
        """The ranges with acknowledgements that the server has not confirmed."""
        return [owned for owned in self.owned.values() if owned.unconfirmed]


def _key_of(assigned: AssignedSegment) -> KeyRange:
    return KeyRange(assigned.segment_id, assigned.hashes)
