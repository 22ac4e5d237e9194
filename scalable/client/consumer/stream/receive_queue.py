"""A stream consumer's assignments, prefetched messages and acknowledgements. Performs no I/O.

A consumer gets assignments and claimed messages from the topic's leader, and the messages of its key ranges
from any number of nodes. When a key fails, its later messages can be in any of those sockets. The rule of
ordered delivery is therefore applied here, at the moment when the application takes a message.

A message is *unfinished* from that moment until the application acknowledges it. It belongs to an
`OwnedRange`, or to a `HeldRange` once it is pending. `find` tells which.

Terms (`scalable.domain.subscriptions.pending` has the rule, and docs/design/ordered-delivery.md the rest):

* A *key range* is the part of a segment's message keys that one consumer reads. The `key` of a range object
  is its `KeyRange`. A *key id* is the hash of a message's key.
* A *generation* numbers one period of ownership of a range. A range that is *divided* passes it to its
  *parts*. A range is *releasing* while it is being handed over.
* A *pending* message is unacknowledged, but its range has passed it. It is *held* while a consumer has it.
  Otherwise it waits on the server until the key's owner *claims* it. A holder can *give back* a message.
* A key is *blocked* while it has waiting messages or another holder. The owner *sets aside* the key's next
  messages, which makes them wait on the server too.
* A *sync* request reports these changes to the leader, and claims messages.
* A message is *reserved* while an open transaction has acknowledged it. An abort *rewinds* the range, which
  drops its messages and has them delivered again.
* A *turn* is a run of messages that the application has received from one range. See `turns`.
* A *worker* is the SDK's runner of concurrent handlers, which takes its messages from this queue.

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
from scalable.client.consumer.stream.turns import Moment
from scalable.client.consumer.stream.waits import StallTimer
from scalable.domain.keyspace import KEYSPACE_SIZE, bucket_hash
from scalable.domain.names import TopicName
from scalable.domain.ranges import Ranges, merge_ranges, subtract_ranges
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.domain.subscriptions.pending import (
    HOLD_AFTER_SECONDS,
    MAX_HELD_MESSAGES,
    Attempt,
    Claim,
    RangeProgress,
    Record,
    SyncRequest,
    SyncResponse,
)
from scalable.domain.subscriptions.pending_messages import PendingMessages, Verdict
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


class _AssignmentVersion(NamedTuple):
    """Orders assignments. The fields count changes of the leader, the owners and the topic's layout."""

    term: int
    generation: int
    epoch: int


class RangeObserver:
    """Is told when ranges come and go. This default does nothing; `Announcer` runs the key callbacks."""

    def on_replaced(self, old: OwnedRange | None, new: Sequence[OwnedRange]) -> None:
        """A range was added (no `old`), removed (no `new`), or divided into the `new` parts."""

    def on_lost(self, owned: OwnedRange) -> None:
        """A range's unfinished messages will be delivered again."""

    def on_all_lost(self) -> None:
        """All of the consumer's unfinished messages will be delivered again, including the held ones."""

    def may_release(self, owned: OwnedRange) -> bool:
        return True

    def may_claim(self) -> bool:
        return True


class StreamReceiveQueue:
    """Buffers messages from the assigned key ranges until the application receives them."""

    def __init__(
        self, topic: TopicName, make_range: Callable[[AssignedSegment], OwnedRange] = OwnedRange
    ) -> None:
        self._topic = topic
        self._make_range = make_range

        self._version = _AssignmentVersion(term=-1, generation=-1, epoch=-1)
        self.standby = False
        """Whether the leader has left this consumer idle."""
        self.is_subscription_paused = False
        """Whether an operator has paused the subscription. The buffers stay, but yield no messages."""
        self._is_exclusive = False
        """Whether handovers wait for acknowledgements (PIP-468), instead of making messages pending."""
        self._has_suspects = False
        """Whether any assigned range has messages that may have crashed its previous owner."""

        self.owned: dict[KeyRange, OwnedRange] = {}
        self.segments: dict[int, Sequence[OwnedRange]] = {}
        """The sorted ranges of each segment. Other threads read them, so they are replaced in one step."""

        self._rotation: deque[OwnedRange] = deque()
        """The ranges that have buffered messages, in round-robin order."""
        self._turn_numbers = count()
        self.buffered_bytes = 0
        self._paused_segments: set[int] = set()
        self._are_claims_paused = False

        self._releasable: dict[OwnedRange, None] = {}
        """The ranges that `take_releasable` should look at, as an ordered set."""
        self.released: list[Released] = []
        """The releases that the assignment does not reflect yet."""
        self.rewound: list[OwnedRange] = []
        """The ranges whose redelivery is yet to be requested."""
        self.waits: dict[OwnedRange, StallTimer] = {}
        """The ranges whose unfinished messages can delay a handover or the children of a segment."""
        self._held_wait = StallTimer()
        """How long another consumer has waited for a key that this consumer holds."""

        self.observer = RangeObserver()
        self.on_bytes_freed: list[Callable[[], None]] = []
        self.on_ranges_changed: Callable[[], None] = lambda: None
        """Called when ranges must be attached or detached."""
        self.on_wait: Callable[[], None] = lambda: None
        """Called when `check_waits` has become necessary."""
        self.on_sync_due: Callable[[], None] = lambda: None
        """Called when `seconds_until_sync` may have changed."""

        self.pending = PendingMessages(lambda: self.on_sync_due())  # noqa: PLW0108 - the callback is replaced
        self.held = Holdings(self.pending)

    # Assignments

    @property
    def generation(self) -> int:
        """The generation of the current assignment."""
        return self._version.generation

    def apply(self, assignment: Assignment) -> bool:
        """Apply an assignment. Return False if it is older than the current one.

        An assignment lists all of the consumer's ranges. A listed range continues an owned range if it lies
        within that range and has the same generation, perhaps as a part of a division. Any other listed range
        starts afresh.
        """
        version = _AssignmentVersion(assignment.term, assignment.generation, assignment.epoch)
        if version < self._version:
            return False

        self._version = version
        self.standby = assignment.standby
        self._is_exclusive = assignment.exclusive
        self._has_suspects = any(assigned.suspect_end for assigned in assignment.segments)

        # The member epoch changes with a new session, or with a seek that finds pending messages. The
        # consumer has then lost everything that it held.
        if assignment.member_epoch != self.pending.member_epoch:
            self.discard_all()
            self.pending.reset(assignment.member_epoch)

        continued_parts: defaultdict[OwnedRange, list[AssignedSegment]] = defaultdict(list)
        new_ranges = []
        for assigned in self._without_released(assignment.segments):
            if continued := self._find_continued(assigned):
                continued_parts[continued].append(assigned)
            else:
                new_ranges.append(assigned)

        for owned in list(self.owned.values()):
            if owned in continued_parts:
                self._update(owned, continued_parts[owned])
            elif any(owned.key.overlaps(_key_of(assigned)) for assigned in new_ranges):
                self.discard(owned)  # The range starts again, as after a seek.
            else:
                self._replace(owned.segment_id, owned, ())

        for assigned in new_ranges:
            owned = self._make_range(assigned)
            # The range is not read until the response to this request lists its blocked keys.
            if assignment.has_pending:
                owned.keys_sync_id = self.pending.load_keys()
            self._replace(assigned.segment_id, None, [owned])
        return True

    def _find_continued(self, assigned: AssignedSegment) -> OwnedRange | None:
        """Return the owned range that contains a listed range and has the same generation."""
        first_hash, _ = assigned.hashes
        owned = find_part(self.segments.get(assigned.segment_id, ()), first_hash)
        if owned and owned.generation == assigned.generation and owned.key.contains(_key_of(assigned)):
            return owned
        return None

    def _without_released(self, listed: Iterable[AssignedSegment]) -> list[AssignedSegment]:
        """Leave out the ranges that this consumer has released, and forget the releases that took effect.

        The leader keeps listing a range until it has stored the release. The consumer must not start that
        range again meanwhile, because a release is final.
        """
        releases = defaultdict(list)
        for frame in self.released:
            releases[frame.segment_id, frame.generation].append(frame)

        unreleased = []
        outstanding_releases = []
        for assigned in listed:
            candidates = releases.get((assigned.segment_id, assigned.generation), ())
            covering = [frame for frame in candidates if _key_of(frame).contains(_key_of(assigned))]
            if covering:
                outstanding_releases += covering
            else:
                unreleased.append(assigned)

        self.released = list(dict.fromkeys(outstanding_releases))
        return unreleased

    def _update(self, owned: OwnedRange, parts: Sequence[AssignedSegment]) -> None:
        """Continue an owned range under a new assignment.

        `parts` is what the assignment lists of the range: the range itself, or those of its parts that this
        consumer still owns. All parts have the same node, so the first part stands for them.
        """
        first_part = parts[0]
        # If another node now serves the segment, the range must attach there.
        if owned.assigned.url != first_part.url:
            owned.on_connection_lost()

        is_divided = first_part.hashes != owned.key.hashes
        owned.assigned = first_part
        owned.suspended = False
        owned.parts = parts if is_divided else ()

        skipped_runs = chain.from_iterable(part.skipped for part in parts)
        self._drop_skipped(owned, merge_ranges(skipped_runs))

        has_lost_part = sum(_key_of(part).size for part in parts) < owned.key.size
        # Another consumer owns the lost part. If the unfinished messages cannot be sorted into parts, this
        # consumer cannot tell which are still its own, so it reads them all again.
        if has_lost_part and not owned.is_divisible:
            self.rewind(owned)
        else:
            self.review(owned)

    def _drop_skipped(self, owned: OwnedRange, skipped: Ranges) -> None:
        """Treat the offsets that an operator has newly skipped as acknowledged, wherever they are.

        `skipped` has all skipped runs [first, end) of the range, including those that were applied before.
        """
        for first, end in subtract_ranges(skipped, owned.skipped):
            owned.undecodable = {offset for offset in owned.undecodable if not first <= offset < end}
            # A cumulative acknowledgement is right only if no unacknowledged message precedes the run.
            if first <= owned.acknowledged:
                owned.acknowledge(end)
            else:
                for offset in list(owned.unfinished_offsets(first, end)):
                    owned.acknowledge_one(offset)

            held_ranges = [held for held in self.held if held.segment_id == owned.segment_id]
            for held in held_ranges:
                for offset in list(held.unfinished_offsets(first, end)):
                    held.acknowledge_one(offset)
            # The skip may also cover claimed messages that the application has not received.
            self.held.give_back(self.held.buffer)

            # The buffer may have skipped messages. The node leaves them out when the range attaches again.
            if end > owned.consumed:
                self._clear_buffer(owned)

        owned.skipped = skipped

    def _replace(self, segment_id: int, old: OwnedRange | None, new: Sequence[OwnedRange]) -> None:
        """Add a range (no `old`), remove one (no `new`), or exchange one for its parts."""
        self.observer.on_replaced(old, new)

        neighbours = [owned for owned in self.segments.get(segment_id, ()) if owned is not old]
        ranges = sorted([*neighbours, *new], key=attrgetter("key"))
        if ranges:
            self.segments[segment_id] = ranges
        else:
            del self.segments[segment_id]

        self.buffered_bytes += sum(owned.buffered_bytes for owned in new)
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
        """Drop a range whose unfinished messages can no longer be acknowledged, and tell the observer so."""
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
        """Return whether this object is still in use, and was not dropped, divided or replaced."""
        return self.owned.get(owned.key) is owned

    def is_current(self, key_range: AnyRange) -> bool:
        """Return whether a range's messages can still be acknowledged."""
        if isinstance(key_range, HeldRange):
            return bool(key_range.key_ids)
        return self.has(key_range) and not key_range.rewound

    def list_ranges(self) -> list[AnyRange]:
        return [*self.owned.values(), *self.held]

    def find(self, message: Message) -> AnyRange | None:
        """Return a message's range, if the message can still be acknowledged. Any thread may call this."""
        # The third lookup is for other threads. Between the first two, the event loop can make the message
        # held and release its range, so that both miss it.
        return self.held.find(message) or self._find_owned(message) or self.held.find(message)

    def _find_owned(self, message: Message) -> OwnedRange | None:
        """Return the owned range that delivered a message, unless the range is gone, restarted or rewound."""
        ranges = self.segments.get(message.message_id.segment_id)
        if ranges is None:
            return None

        owned = ranges[0] if ranges[0].is_whole else find_part(ranges, hash_of(message))
        if owned is None or owned.generation != message.generation or owned.rewound:
            return None
        return owned

    def find_parts(self, key: KeyRange, generation: int) -> list[AnyRange]:
        """Return what is left of the key range `key` in a generation: itself, its parts and held messages."""
        candidates = [self.owned[key]] if key in self.owned else self.segments.get(key.segment_id, ())
        parts: list[AnyRange] = [
            owned for owned in candidates if owned.generation == generation and not owned.rewound
        ]
        parts += self.held.ranges.get(generation, ())
        return [part for part in parts if key.contains(part.key)]

    def group(self, messages: Iterable[Message]) -> tuple[dict[AnyRange, list[int]], set[int]]:
        """Return the offsets by range, and the segments of messages that can no longer be acknowledged."""
        offsets_by_range: dict[AnyRange, list[int]] = {}
        lost_segment_ids: set[int] = set()
        # If one range has a whole segment, the segment's further messages need no call of `find`.
        whole_ranges: dict[int, OwnedRange] = {}

        for message in messages:
            message_id = message.message_id
            whole_range = whole_ranges.get(message_id.segment_id)
            if whole_range is not None and whole_range.generation == message.generation:
                offsets_by_range[whole_range].append(message_id.offset)
            elif key_range := self.find(message):
                offsets_by_range.setdefault(key_range, []).append(message_id.offset)
                # A held message keeps its range's generation, so the shortcut would put it in the wrong
                # range.
                if isinstance(key_range, OwnedRange) and key_range.is_whole and not self.held.ranges:
                    whole_ranges[key_range.segment_id] = key_range
            else:
                lost_segment_ids.add(message_id.segment_id)

        return offsets_by_range, lost_segment_ids

    # Divisions and handovers

    def review(self, owned: AnyRange) -> None:
        """Take the next step of a range's division or handover, if its state now allows one.

        Call this after anything that a range may be waiting for, such as an acknowledgement or a response.

        * A division comes first, because only some parts may have to move.
        * A range that is releasing or has ended gets a timer for `check_waits`.
        * A releasing range without unfinished messages is offered to `take_releasable`.

        The last two steps do not apply to a checkpoint consumer (`acknowledges` is False), which releases its
        segments itself.
        """
        if isinstance(owned, HeldRange) or not self.has(owned):
            return

        # Each unfinished message must go to its part, unless the range is rewound and reads them all again.
        if owned.parts and (owned.rewound or owned.is_divisible):
            self._divide(owned)
            return

        is_releasing = owned.assigned.releasing or any(part.releasing for part in owned.parts)
        self._set_releasing(owned, is_releasing)

        may_delay_others = owned.is_releasing or owned.end_offset is not None
        if not may_delay_others:
            self.waits.pop(owned, None)
        elif owned.acknowledges and owned not in self.waits:
            self.waits[owned] = StallTimer()
            self.on_wait()

        if owned.acknowledges and owned.may_be_released:
            self._releasable[owned] = None

    def _divide(self, owned: OwnedRange) -> None:
        # An encrypted message can be a batch with the keys of several parts, and no part may pass it.
        if any(message.encrypted for message in owned.buffer):
            self._clear_buffer(owned)

        self._replace(owned.segment_id, owned, owned.divide())
        self.on_ranges_changed()

    def _set_releasing(self, owned: OwnedRange, is_releasing: bool) -> None:
        """Begin or cancel a handover. What the application has not received is left to the next owner."""
        if is_releasing == owned.is_releasing:
            return

        owned.is_releasing = is_releasing
        if is_releasing:
            self._clear_buffer(owned)
            # `held.buffer` has the claimed messages that the application has not received. Some may have keys
            # of this range. All go back, and the consumer later claims again those whose keys it keeps.
            self.held.give_back(self.held.buffer)
            # A worker may have received held messages of this range's keys without starting them. `recall`
            # only marks them. The worker then finds them with `is_recalled`, and gives them back itself.
            for held in self.held:
                held.recall(owned)
        self.on_ranges_changed()

    @property
    def has_waits(self) -> bool:
        """Whether `check_waits` has work: a range has a timer, or another consumer waits for a held key."""
        return bool(self.waits or self.pending.is_awaited)

    def check_waits(self, now: float) -> None:
        """Update the timers, and hold the unfinished messages that have delayed others for a second.

        Such messages delay the next owner of a releasing range, or the children of a sealed segment. Once
        they are held, the range can pass them. They stay in their range if the subscription is exclusive, or
        if a transaction has reserved any, because an abort must be able to rewind the range.
        """
        for owned, wait in self.waits.items():
            delays_others = (owned.is_releasing or owned.is_exhausted) and not owned.rewound
            has_reservations = owned.reserved_from != maxsize
            blocking_offset = None
            if delays_others and not has_reservations:
                blocking_offset = next(owned.unfinished_offsets(), None)
            wait.observe(blocking_offset, now)

            if wait.has_lasted(now, HOLD_AFTER_SECONDS) and not self._is_exclusive:
                self._hold_unfinished(owned)

        # Another consumer may wait for a key that this consumer holds. `list_overdue` reports that wait too.
        # Any change in the number of held messages, and any received message, counts as progress.
        progress = None
        if self.pending.is_awaited and self.held.ranges:
            progress = self.pending.held_count, sum(owned.consumed for owned in self.owned.values())
        self._held_wait.observe(progress, now)

    def _hold_unfinished(self, owned: OwnedRange) -> None:
        """Hold all of a range's unfinished messages, or none if they are too many or a key is unknown."""
        # Overtaken messages, which are unfinished although a later one is acknowledged, do not count towards
        # the range's limit. The server's cursor already has rows for them.
        range_limit = MAX_HELD_PER_RANGE + len(owned.ledger.overtaken)
        consumer_room = MAX_HELD_MESSAGES - self.pending.held_count
        limit = max(0, min(range_limit, consumer_room))

        # One message more than the limit is enough to tell that there are too many.
        unfinished = list(islice(owned.ledger.unfinished(owned.consumed), limit + 1))
        key_ids = {offset: key_id for offset, key_id in unfinished if key_id is not None}
        knows_all_keys = len(key_ids) == len(unfinished)
        if knows_all_keys and len(unfinished) <= limit:
            self.held.hold(owned, key_ids, self._end_turns())

    def list_overdue(self, now: float, limit_seconds: float) -> list[AnyRange]:
        """Return the ranges whose messages have delayed others for too long, once in each such period."""
        if self.is_subscription_paused:  # The application may need further messages before it acknowledges.
            for wait in (*self.waits.values(), self._held_wait):
                wait.excuse(now)

        overdue: list[AnyRange] = [
            owned for owned, wait in self.waits.items() if wait.is_overdue(now, limit_seconds)
        ]
        if self._held_wait.is_overdue(now, limit_seconds):
            overdue += self.held
        return overdue

    @property
    def has_releasable(self) -> bool:
        return bool(self._releasable)

    def take_releasable(self) -> list[OwnedRange]:
        """Return the ranges whose handover can finish, without scanning all ranges."""
        releasable, self._releasable = self._releasable, {}
        return [owned for owned in releasable if owned.may_be_released and self.observer.may_release(owned)]

    def release(self, owned: OwnedRange, position: int | None = None) -> Released:
        """Give up a range for the rest of its generation. Return the frame for the caller to send.

        A checkpoint consumer passes the `position` at which the next owner resumes.
        """
        if self.has(owned):
            self._replace(owned.segment_id, owned, ())

        frame = Released(
            segment_id=owned.segment_id,
            generation=owned.generation,
            hashes=owned.key.hashes,
            position=position,
        )
        self.released.append(frame)
        # The consumer's timer loop repeats the frame for as long as it stays in `released`.
        self.on_wait()
        return frame

    def set_segment_paused(self, segment_id: int, paused: bool) -> None:
        """Stop or resume reading a segment for a worker. Pausing drops the segment's buffered messages."""
        if paused:
            self._paused_segments.add(segment_id)
        else:
            self._paused_segments.discard(segment_id)

        for owned in self.segments.get(segment_id, ()):
            owned.is_segment_paused = paused
            if paused:
                self._clear_buffer(owned)

        self.on_ranges_changed()
        self.on_sync_due()

    def rewind(self, owned: AnyRange) -> None:
        """Prepare the redelivery of a range's unfinished messages after a transaction has aborted.

        The range drops its buffer and ignores further deliveries, so that no message overtakes the
        redelivered ones. `StreamReservations.request_redelivery` then asks the server to start again. Held
        messages have no range to start again, so they are given back instead.
        """
        if isinstance(owned, HeldRange):
            self._rewind_all()
            return

        self._clear_buffer(owned)
        self.observer.on_lost(owned)
        owned.rewound = True
        self.rewound.append(owned)
        self.review(owned)

    def _rewind_all(self) -> None:
        """Give back all held messages, and rewind the ranges that may have later messages of their keys."""
        self.observer.on_all_lost()
        self.held.give_back_all()

        affected = [owned for owned in self.owned.values() if owned.has_unfinished and not owned.rewound]
        for owned in affected:
            self.rewind(owned)

    # A worker's messages
    #
    # In these methods, `messages` are the oldest unfinished messages of one key, in order.

    def hold(self, messages: Sequence[Message]) -> None:
        """Make the oldest unfinished messages of one key pending, with this consumer as their holder.

        Messages that are already held, acknowledged or lost are left as they are.
        """
        offsets_by_range, _ = self.group(messages)
        for owned, offsets in offsets_by_range.items():
            if isinstance(owned, HeldRange):
                continue

            unfinished_offsets = list(filter(owned.is_unacknowledged, offsets))
            if unfinished_offsets:
                key_ids = dict.fromkeys(unfinished_offsets, key_id_of(messages[0]))
                self.held.hold(owned, key_ids, self._end_turns())

    def is_unfinished(self, message: Message) -> bool:
        key_range = self.find(message)
        return key_range is not None and key_range.is_unacknowledged(message.message_id.offset)

    def is_recalled(self, message: Message) -> bool:
        """Return whether a worker must not start a message: it is lost, finished or being handed over."""
        key_range = self.find(message)
        offset = message.message_id.offset
        return key_range is None or not key_range.is_unacknowledged(offset) or key_range.is_recalled(offset)

    def give_back(self, messages: Sequence[Message], *, keep: int = 0) -> None:
        """Hold the first `keep` of one key's unfinished messages. Leave the rest to its next claim."""
        # Only a pending message can be given back.
        self.hold(messages)
        unwanted = filter(self.is_unfinished, messages[keep:])
        self.held.give_back(map(locate, unwanted))

    def pause(self, messages: Sequence[Message]) -> None:
        """Keep these messages of a slow key, and leave its later messages on the server until `resume`."""
        self.hold(messages)

        unfinished = list(filter(self.is_unfinished, messages))
        if unfinished:
            last_kept = unfinished[-1]
            given_back = self.pending.pause(key_id_of(last_kept), locate(last_kept))
            self.held.forget(given_back)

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
        """Return whether a message is a *suspect*, and the last attempt to process it, if any is recorded.

        A suspect is a message that may have crashed a consumer. A claimed message brings both facts from the
        server. A message of a range has no recorded attempt. It is a suspect if the range's last owner
        vanished, and it is among the first few before `suspect_end`. Each call counts towards those few, so
        ask only once per message.
        """
        if self.held.claims and self.held.find(message):
            claim = self.held.claims.get(locate(message))
            if claim is not None:
                # An attempt that is still "running" or "stuck" never reported its outcome.
                was_interrupted = claim.attempt is not None and claim.attempt.state != "waiting"
                return claim.is_suspect or was_interrupted, claim.attempt

        owned = self._find_owned(message) if self._has_suspects else None
        if owned is None:
            return False, None

        owned.suspects_taken += 1
        limit = max(MIN_SUSPECTS_PER_RANGE, MAX_SUSPECTS // len(self.owned))
        is_suspect = message.message_id.offset < owned.assigned.suspect_end and owned.suspects_taken <= limit
        return is_suspect, None

    # Requests about pending messages

    def take_acks(self, owned: OwnedRange) -> list[Ack]:
        """Return a range's unsent acknowledgements, unless they must go with `start_sync`.

        They may pass a pending message that the server has not stored yet, and would then lose that message.
        """
        return owned.take_acks() if self.pending.is_confirmed else []

    @property
    def _has_room(self) -> bool:
        """Whether the consumer should claim more pending messages now."""
        is_paused = self._paused_segments or self._are_claims_paused
        if self.held.buffer or is_paused or self._ranges_go_first:
            return False
        return self.observer.may_claim()

    @property
    def _ranges_go_first(self) -> bool:
        """Whether the next claim must wait, so that claimed messages do not starve the ranges.

        After a claim, the ranges may deliver `owed_messages` messages. The claim waits for that only while
        the next message of some range can be delivered or set aside.
        """
        if self.pending.owed_messages <= 0:
            return False

        next_messages = (owned.buffer[0] for owned in self._rotation)
        return any(self.pending.decide(key_id_of(message)) is not Verdict.WAIT for message in next_messages)

    def seconds_until_sync(self, now: float) -> float | None:
        """Return how long to wait before `start_sync`, or None if no request is planned."""
        return self.pending.seconds_until_request(now, has_room=self._has_room)

    def start_sync(self, now: float, *, max_messages: int) -> SyncRequest:
        """Build the next request. It names every range, because those decide which keys can be claimed.

        A request with changes also repeats the acknowledgements that are in flight to other nodes. Otherwise,
        a successor could claim a message while an earlier one of its key still counts as unacknowledged.
        """
        ranges = []
        for owned in self.owned.values():
            ranges += self._take_progress(owned)

        max_claimed = max_messages if self._has_room else 0
        return self.pending.start_request(ranges, max_messages=max_claimed, now=now)

    def _take_progress(self, owned: OwnedRange) -> list[RangeProgress]:
        """Describe a range for a `sync` request. Many acknowledgements need several entries.

        If the request has changes to pending messages, it carries all of the range's unconfirmed
        acknowledgements. Otherwise it only names the range, with position 0, which acknowledges nothing.
        """
        acks = []
        if not self.pending.is_confirmed:
            owned.ledger.resend()
            acks = owned.take_acks()

        segment_id, hashes = owned.key
        if not acks:
            return [RangeProgress(segment_id, hashes, owned.generation, position=0, ranges=[])]
        return [RangeProgress(segment_id, hashes, owned.generation, ack.position, ack.ranges) for ack in acks]

    def on_synced(self, response: SyncResponse, deliveries: Iterable[Delivery], now: float) -> None:
        """Apply the response to a `sync` request, whose claimed messages are in `deliveries`.

        Normally, this buffers the claimed messages, confirms the acknowledgements in the request, and resumes
        the ranges that waited for the response. In two cases, the server has stored nothing:

        * The response `is_fenced`: the server no longer counts this consumer as the holder of anything, so
          the consumer drops all its ranges and messages.
        * The response has `lost` records: messages that were to become pending, but whose ranges have a new
          generation. Those ranges are dropped, and the others send their acknowledgements again.
        """
        request = self.pending.request
        # The request may have been answered already, or cancelled by `discard_all`.
        if request is None or request.request_id != response.request_id:
            return
        if response.is_fenced:
            self.discard_all()
            return

        claims = self.pending.on_response(response, now)
        # The negated request id is a generation that no range and no other claim has.
        self._add_claims(claims, deliveries, generation=-response.request_id)
        for record in response.lost:
            self._drop_lost(record)

        for progress in request.ranges:
            owned = self.owned.get(KeyRange(progress.segment_id, progress.hashes))
            if owned and response.lost:
                owned.ledger.resend()
            elif owned and owned.generation == progress.generation:
                owned.ledger.confirm(progress.position, progress.ranges)

        for owned in list(self.owned.values()):
            owned.on_synced(self.pending.confirmed_id)
            self.review(owned)
        self.on_ranges_changed()
        self.on_wait()

    def _drop_lost(self, record: Record) -> None:
        """Forget a message whose range has a new generation on the server, and drop that range."""
        self.held.forget([record.location])

        segment_id, _ = record.location
        owned = find_part(self.segments.get(segment_id, ()), bucket_hash(record.key_id))
        if owned and owned.generation == record.generation:
            self.discard(owned)

    def _add_claims(self, claims: Sequence[Claim], deliveries: Iterable[Delivery], generation: int) -> None:
        """Decode and buffer claimed messages, and mark them with the negative `generation`.

        The application may still have a copy of such a message from an earlier delivery. That copy has
        another generation, so acknowledging it has no effect.
        """
        messages = []
        for delivery in deliveries:
            with locate_batch_errors(delivery.segment_id, delivery.base_offset):
                messages += decode_messages(replace(delivery, generation=generation), self._topic)

        if claims:
            # The claimed messages get turns of their own, after everything that was received so far.
            self._end_turns()
            self.held.add_claims(claims, messages, self._turn_numbers)

    # Messages

    def share_prefetch(self, owned: OwnedRange, prefetch: int) -> int:
        """Return a range's part of `prefetch`, the limit on its segment's buffered messages.

        The result is the mean of an even share among the owned ranges, and a share by the number of hashes.
        """
        even_share = prefetch // len(self.segments[owned.segment_id])
        share_by_size = prefetch * owned.key.size // KEYSPACE_SIZE
        return max(1, (even_share + share_by_size) // 2)

    @property
    def _remembered_per_range(self) -> int:
        return max(MIN_REMEMBERED_PER_RANGE, MAX_REMEMBERED // len(self.owned))

    def deliver(self, delivery: Delivery) -> None:
        """Buffer a delivery, unless it belongs to an earlier generation."""
        owned = self.owned.get(KeyRange(delivery.segment_id, delivery.hashes))
        if owned is None or owned.generation != delivery.generation or owned.rewound:
            return

        was_empty = not owned.buffer
        before_bytes = owned.buffered_bytes
        with locate_batch_errors(delivery.segment_id, delivery.base_offset):
            owned.deliver(delivery, self._topic)
        if owned.ledger.frontier < owned.consumed:  # The application is behind with its acknowledgements.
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
    def is_screening(self) -> bool:
        """Whether messages must be checked one by one, because pending messages affect what comes next.

        That is so if claimed messages are buffered, a key is blocked, the subscription has reached a `bound`
        on its pending messages, or the ranges' deliveries are counted until the next claim (`owed_messages`).
        """
        pending = self.pending
        return bool(self.held.buffer or pending.blocked or pending.bound or pending.owed_messages)

    def peek(self, limit: int) -> list[Message]:
        """Return up to `limit` messages that the application may receive next, and leave them buffered.

        Claimed messages come first, and are never mixed with those of ranges. Messages of blocked keys are
        left out, and may be set aside by this call. Call `take` for the messages that the application gets.
        """
        if self.is_subscription_paused:
            return []
        if self.held.buffer:
            return list(islice(self.held.buffer.values(), limit))

        buffers: Iterable[Iterable[Message]]
        if self.is_screening:
            buffers = map(self._screen, list(self._rotation))  # A copy, because screening rotates the ranges.
        else:
            buffers = (owned.buffer for owned in self._rotation)
        return list(islice(chain.from_iterable(buffers), limit))

    def _screen(self, owned: OwnedRange) -> Iterator[Message]:
        """Yield a range's buffered messages whose keys are not blocked, until a message must wait.

        The messages of blocked keys are set aside, but as late as possible: only the head of a buffer can be
        set aside, and the application may not take all that it has peeked at. Suppose that the buffer has 0,
        1 and 2, of which only 1 is deliverable. This call sets 0 aside and yields 1. Message 2 stays in the
        buffer until `take` or a later call reaches it.
        """
        decide = self.pending.decide
        while owned.buffer and decide(key_id_of(owned.buffer[0])) is Verdict.SET_ASIDE:
            self._set_aside(owned)

        for message in owned.buffer:
            verdict = decide(key_id_of(message))
            if verdict is Verdict.WAIT:
                return
            if verdict is Verdict.DELIVER:
                yield message

    def _set_aside(self, owned: OwnedRange) -> None:
        """Make the first buffered message pending, and let its range pass it."""
        message = self._pop(owned)
        self.pending.set_aside(Record(locate(message), owned.generation, key_id_of(message)))
        # The range's progress counts as unconfirmed until the `sync` request with this record is stored.
        owned.records_sync_id = self.pending.covering_id
        owned.acknowledge_one(message.message_id.offset)

    def _pop(self, owned: OwnedRange) -> Message:
        """Remove the first buffered message of a range, wherever that range is in the rotation."""
        # `_rotate` expects the range at the front.
        self._rotation.rotate(-self._rotation.index(owned))
        before_bytes = owned.buffered_bytes
        message = owned.pop_message()
        self._rotate(owned, before_bytes)
        return message

    def take(self, messages: Sequence[Message]) -> None:
        """Record that the application has received the first messages of the last `peek`."""
        if self.held.buffer:
            self.held.take(len(messages))
            if not self.held.buffer:
                self.on_sync_due()
        elif self.is_screening:
            self._take_screened(messages)
        else:
            self.next_messages(len(messages))

    def _take_screened(self, messages: Sequence[Message]) -> None:
        """Remove messages from their buffers, and set aside the blocked ones that `_screen` has passed."""
        for message in messages:
            owned = self._find_owned(message)
            assert owned is not None
            if not owned.has_turn:
                self._begin_turn(owned)

            while owned.buffer[0].message_id.offset < message.message_id.offset:
                self._set_aside(owned)
            self._pop(owned)
            self.pending.on_delivered()

    def next_message(self) -> Message | None:
        """Return the next prefetched message, if any, rotating through the ranges."""
        pending = self.pending  # Repeating `is_screening` saves a call per message.
        if self.held.buffer or pending.blocked or pending.bound or pending.owed_messages:
            return next(iter(self.next_messages(1)), None)
        if not self._rotation or self.is_subscription_paused:
            return None

        owned = self._rotation[0]
        if not owned.has_turn:
            self._begin_turn(owned)

        before_bytes = owned.buffered_bytes
        try:
            return owned.pop_message()
        finally:  # Even after an error, the rotation must not keep a range with an empty buffer.
            self._rotate(owned, before_bytes)

    def next_messages(self, limit: int) -> list[Message]:
        """Return up to `limit` prefetched messages. Each range in turn gives as many as it has."""
        if self.is_screening:
            screened = self.peek(limit)
            self.take(screened)
            return screened

        messages: list[Message] = []
        while self._rotation and len(messages) < limit:
            owned = self._rotation[0]
            if not owned.has_turn:
                self._begin_turn(owned)

            before_bytes = owned.buffered_bytes
            try:
                messages += owned.pop_messages(limit - len(messages))
            finally:  # Even after an error, the rotation must not keep a range with an empty buffer.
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

    def _begin_turn(self, owned: OwnedRange) -> None:
        """Note that the segment's next messages come from this range. The module `turns` explains why."""
        for neighbour in self.segments[owned.segment_id]:
            neighbour.has_turn = False
        owned.begin_turn(next(self._turn_numbers), keep=self._remembered_per_range)

    def _end_turns(self) -> int:
        """End all turns. Return a number above those of the past turns, and below those of later turns."""
        for owned in self.owned.values():
            owned.has_turn = False
        return next(self._turn_numbers)

    # Acknowledgements

    def positions(self) -> list[RangePosition]:
        """Return the position after the last consumed message of each range."""
        return [
            RangePosition(key_range.key, key_range.generation, key_range.consumed)
            for key_range in self.list_ranges()
        ]

    def find_covered(self, offsets_by_range: Mapping[AnyRange, Iterable[int]]) -> dict[AnyRange, int]:
        """Return the position to which a cumulative acknowledgement of these offsets moves each range.

        The acknowledgement covers three kinds of messages:

        * In the ranges of the given offsets, everything up to those offsets.
        * In the other owned or held ranges of the same segments (the *neighbours*), what the application
          received earlier. Offsets do not tell what was earlier, but the ranges' `turns` do.
        * The earlier held messages of segments that have ended or moved. No later message may come from such
          a segment, so nothing else would ever cover them.
        """
        positions = {key_range: max(offsets) + 1 for key_range, offsets in offsets_by_range.items()}
        if not positions:
            return positions

        # For each segment, this is when the application received the last of the acknowledged messages. A
        # moment is a turn's number and a position in that turn.
        moments: dict[int, Moment] = {}
        for key_range, position in positions.items():
            moment = key_range.turns.find_moment(position - 1)
            moments[key_range.segment_id] = max(moment, moments.get(key_range.segment_id, moment))

        neighbours: list[AnyRange] = []
        for segment_id in moments:
            for owned in self.segments.get(segment_id, ()):
                may_have_unfinished = owned.ledger.frontier < owned.consumed or owned.ledger.overtaken
                if may_have_unfinished and not owned.rewound:
                    neighbours.append(owned)

        for held in self.held:
            owned_ranges = self.segments.get(held.segment_id, ())
            is_segment_live = any(owned.assigned.state == "ACTIVE" for owned in owned_ranges)
            # `last_turn` tells whether these held messages were received before the last acknowledged one.
            if not is_segment_live and held.last_turn < max(turn for turn, _ in moments.values()):
                positions[held] = held.consumed
            elif held.segment_id in moments:
                neighbours.append(held)

        for neighbour in neighbours:
            moment = moments[neighbour.segment_id]
            covered = neighbour.turns.find_consumed(moment, consumed_now=neighbour.consumed)
            positions[neighbour] = max(covered, positions.get(neighbour, 0))
        return positions

    def mark_undecodable(self, message: Message) -> None:
        """Keep the acknowledgements of later messages from covering this one."""
        if key_range := self.find(message):
            key_range.undecodable.add(message.message_id.offset)

    def acknowledge(self, message: Message) -> bool:
        """Acknowledge cumulatively. Return False if the message's range has been reassigned.

        This is a shortcut for `acknowledge_messages`. Usually, one range has the whole segment and nothing is
        held or being handed over, so only that range's position moves.
        """
        message_id = message.message_id
        ranges = self.segments.get(message_id.segment_id)
        if ranges is None or self.held.ranges:
            return self.acknowledge_messages((message,))

        owned = ranges[0]
        is_current = owned.generation == message.generation and not owned.rewound
        if not is_current or not owned.is_whole or owned.is_releasing or owned.undecodable:
            return self.acknowledge_messages((message,))

        owned.acknowledge(message_id.offset + 1)
        return True

    def acknowledge_messages(self, messages: Iterable[Message]) -> bool:
        """Acknowledge cumulatively. Return False if the range of any message has been reassigned."""
        offsets_by_range, lost_segment_ids = self.group(messages)
        for key_range, offsets in offsets_by_range.items():
            if key_range.undecodable:
                key_range.undecodable.difference_update(offsets)

        for key_range, position in self.find_covered(offsets_by_range).items():
            self._acknowledge(key_range, position)
        return not lost_segment_ids

    def acknowledge_positions(self, positions: Iterable[RangePosition]) -> None:
        for key_range, generation, position in positions:
            for part in self.find_parts(key_range, generation):
                self._acknowledge(part, position)

    def _acknowledge(self, key_range: AnyRange, position: int) -> None:
        key_range.acknowledge(position)
        if isinstance(key_range, OwnedRange) and key_range.is_releasing:
            self.review(key_range)

    def acknowledge_individually(self, message: Message) -> bool:
        if (key_range := self.find(message)) is None:
            return False

        key_range.acknowledge_one(message.message_id.offset)
        if isinstance(key_range, OwnedRange) and key_range.is_releasing:
            self.review(key_range)
        return True

    @property
    def unconfirmed(self) -> list[OwnedRange]:
        """The ranges with acknowledgements that the server has not confirmed."""
        return [owned for owned in self.owned.values() if owned.unconfirmed]


def _key_of(frame: AssignedSegment | Released) -> KeyRange:
    return KeyRange(frame.segment_id, frame.hashes)
