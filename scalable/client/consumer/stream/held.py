"""The pending messages that a stream consumer holds. Performs no I/O.

A pending message is unacknowledged, but its key range has passed it. The consumer comes to hold one in two
ways. `hold` takes a message that the application already has out of its range, for example before a handover.
`add_claims` buffers waiting messages that the leader has handed out. The application notices neither: it
acknowledges them like any others, also cumulatively, and even if the range is gone.

A *key id* is the hash of a message's key. A *location* is a segment id and an offset. A *turn* numbers the
order in which the application received messages (see `turns`). A *suspect* is a message that may have crashed
an earlier consumer.

`PendingMessages` knows the held messages by key, which the server needs. This module groups them by segment
and by when the application got them, which acknowledgements need. For transactions, see `reservations`.

Invariants:

* `Holdings` has the same messages as `PendingMessages`. Whoever removes some there must `forget` them here.
* A message from a range keeps its generation, and a claimed one gets a new, negative one. A copy that the
  application has kept from an earlier delivery thus acknowledges nothing.
* A message is given back together with the later ones of its key, so the held ones remain the oldest.

Example: request 7 claims two messages of the key "alice", at offset 3 of segment 0 and offset 0 of segment 1.
They enter the `buffer` in that order, and form two `HeldRange` objects of generation -7. If the first fails,
`give_back` drops both, and they wait on the server again.
"""

from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain, groupby, takewhile
from sys import maxsize

from scalable.client.consumer.message import Message
from scalable.client.consumer.stream.owned_range import OwnedRange, locate
from scalable.client.consumer.stream.turns import Turns
from scalable.domain.keyspace import bucket_hash, segment_hash
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.domain.subscriptions.pending import Claim, Location, Record
from scalable.domain.subscriptions.pending_messages import PendingMessages
from scalable.wire.frames import AssignedSegment

MAX_FINISHED = 10_000
"""A repeated acknowledgement succeeds for this many of the latest messages."""


@dataclass(eq=False, slots=True)
class HeldRange:
    """Messages of one segment that were held or claimed together. They are acknowledged like an `OwnedRange`.

    Attributes:
        key: The key range that the messages came from, or the whole segment if they were claimed.
        key_ids: The key id of each unacknowledged message, by ascending offset.
        last_turn: The application receives all the messages before any turn with a higher number.
        on_acknowledged: Removes the message at an offset, and reports the acknowledgement to the server.
        consumed: The application has received the messages before this offset.
        consumed_at_abort: The value of `consumed` when a transaction last aborted. See `reservations`.
        reserved_from: The first offset reserved by a transaction. Cumulative acknowledgements wait there.
        recalled: The owned ranges whose handover began while these messages were held.
        undecodable: The offsets that need their own acknowledgement, as in `OwnedRange`.
    """

    key: KeyRange
    generation: int
    key_ids: OrderedDict[int, int]
    turns: Turns
    last_turn: int
    on_acknowledged: Callable[[HeldRange, int], None]
    consumed: int = 0
    consumed_at_abort: int = 0
    reserved_from: int = maxsize
    recalled: set[AssignedSegment] = field(default_factory=set)
    undecodable: set[int] = field(default_factory=set)
    _deferred_position: int = 0
    """How far cumulative acknowledgements would have come if no message were reserved."""

    @property
    def segment_id(self) -> int:
        return self.key.segment_id

    @property
    def acknowledged(self) -> int:
        return next(iter(self.key_ids), self.consumed)

    def is_unacknowledged(self, offset: int) -> bool:
        return offset < self.consumed and offset in self.key_ids

    def recall(self, owned: OwnedRange) -> None:
        """Have a worker give back the messages of a releasing range's keys, unless it has started them."""
        self.recalled.update(owned.parts or [owned.assigned])

    def is_recalled(self, offset: int) -> bool:
        """Return whether the message's key is being handed over, in this segment or in a descendant.

        The recalled range can belong to another segment than the message, so both halves of the key's hash
        are compared: the segment hash chooses the segment, and the bucket hash the range in that segment.
        """
        key_id = self.key_ids[offset]
        for assigned in self.recalled:
            first_hash, last_hash = assigned.hashes
            is_in_segment = assigned.start <= segment_hash(key_id) <= assigned.end
            if is_in_segment and first_hash <= bucket_hash(key_id) <= last_hash:
                return True
        return False

    def unfinished_offsets(self, start: int = 0, end: int = maxsize) -> Iterator[int]:
        end = min(end, self.consumed)
        offsets_before_end = takewhile(end.__gt__, self.key_ids)
        return filter(start.__le__, offsets_before_end)

    def acknowledge(self, position: int) -> None:
        """Acknowledge the messages before `position`.

        The acknowledgement stops at the first reserved message. The rest waits for the commit.
        """
        self._deferred_position = max(self._deferred_position, min(position, self.consumed))
        end = min(self._deferred_position, self.reserved_from)
        for offset in list(self.unfinished_offsets(0, end)):
            if offset not in self.undecodable:
                self.on_acknowledged(self, offset)

    def acknowledge_one(self, offset: int) -> None:
        if self.is_unacknowledged(offset):
            self.on_acknowledged(self, offset)

    def on_committed(self, position: int, offsets: Iterable[int]) -> None:
        """Acknowledge the messages of a committed transaction: `offsets`, and all before `position`.

        The commit has deleted these messages on the server. But the server frees their keys only when their
        holder acknowledges them too.
        """
        self.acknowledge(position)
        for offset in offsets:
            self.acknowledge_one(offset)


class Holdings:
    """Keeps the held ranges and `PendingMessages` in step."""

    def __init__(self, pending: PendingMessages) -> None:
        self._pending = pending
        self.ranges: dict[int, dict[HeldRange, None]] = {}
        """The held ranges of each generation, as an ordered set."""
        self.buffer: OrderedDict[Location, Message] = OrderedDict()
        """The claimed messages that the application has not received."""
        self.claims: dict[Location, Claim] = {}
        """The claim of each message that is a suspect or has had an attempt."""

        self._index: dict[Location, HeldRange] = {}
        """The range of each held message, and of the `_finished` ones."""
        self._finished: deque[tuple[Location, HeldRange]] = deque()
        """The latest acknowledged messages, oldest first."""

    def __iter__(self) -> Iterator[HeldRange]:
        return chain.from_iterable(self.ranges.values())

    def find(self, message: Message) -> HeldRange | None:
        """Return the range of a held or recently acknowledged message. Any thread may call this."""
        held = self._index.get(locate(message)) if self._index else None
        return held if held and held.generation == message.generation else None

    def hold(self, owned: OwnedRange, key_ids: Mapping[int, int], turn: int) -> None:
        """Take over unfinished messages from their range, given their key ids by ascending offset.

        `turn` must be higher than all turns so far. It becomes the `last_turn` of the new `HeldRange`.
        """
        turns = owned.turns.between(min(key_ids), max(key_ids))
        held = self._add(owned.key, owned.generation, key_ids, turns, turn)
        held.consumed = owned.consumed
        held.consumed_at_abort = owned.consumed_at_abort
        held.undecodable = owned.undecodable & key_ids.keys()
        if owned.is_releasing:
            held.recall(owned)

        for offset, key_id in key_ids.items():
            self._pending.hold(Record((owned.segment_id, offset), owned.generation, key_id))
            owned.acknowledge_one(offset)  # The range passes it. The record keeps it unacknowledged.
        # The range's progress counts as unconfirmed until the `sync` request with these records is stored.
        owned.records_sync_id = self._pending.covering_id

    def add_claims(self, claims: Sequence[Claim], messages: Iterable[Message], turns: Iterator[int]) -> None:
        """Buffer the messages of these claims, in one new `HeldRange` for each segment.

        `messages` is sorted by location, has one generation, and can include unclaimed messages, which are
        ignored. `turns` supplies the next turn numbers.

        A claimed message that is missing from `messages` was deleted, or acknowledged on a replication peer.
        It is acknowledged here, so that its key can continue.
        """
        unmatched_claims: dict[Location, Claim] = {}
        for claim in claims:
            unmatched_claims |= dict.fromkeys(claim.locations, claim)

        for segment_id, segment_messages in groupby(messages, lambda message: message.message_id.segment_id):
            turn = next(turns)
            key_ids = {}
            for message in segment_messages:
                location = locate(message)
                if location not in unmatched_claims:
                    continue

                claim = unmatched_claims.pop(location)
                self.buffer[location] = message
                key_ids[message.message_id.offset] = claim.key_id
                if claim.is_suspect or claim.attempt:
                    self.claims[location] = claim

            if key_ids:
                # The messages can come from any range of the segment, and form a single turn.
                self._add(KeyRange(segment_id), message.generation, key_ids, Turns([(turn, 0)]), turn)

        for location, claim in unmatched_claims.items():
            self._pending.acknowledge(claim.key_id, location)

    def _add(
        self, key: KeyRange, generation: int, key_ids: Mapping[int, int], turns: Turns, turn: int
    ) -> HeldRange:
        held = HeldRange(key, generation, OrderedDict(key_ids), turns, turn, self._acknowledge)
        self.ranges.setdefault(generation, {})[held] = None
        self._index |= {(key.segment_id, offset): held for offset in key_ids}
        return held

    def take(self, count: int) -> None:
        """Record that the application has received the first buffered messages."""
        for _ in range(count):
            location, _ = self.buffer.popitem(last=False)
            _, offset = location
            self._index[location].consumed = offset + 1

    def give_back(self, locations: Iterable[Location]) -> None:
        """Return messages to the server, together with the later ones of their keys."""
        for location in sorted(locations):
            _, offset = location
            held = self._index.get(location)
            if held is not None and offset in held.key_ids:
                given_back = self._pending.give_back(held.key_ids[offset], location)
                self.forget(given_back)

    def give_back_all(self) -> None:
        self.give_back(self._index)

    def forget(self, locations: Iterable[Location]) -> None:
        """Drop messages that `PendingMessages` no longer holds."""
        for location in locations:
            _, offset = location
            held = self._index.pop(location, None)
            if held is not None and offset in held.key_ids:
                self._remove(held, location)

    def forget_all(self) -> None:
        self.forget(list(self._index))

    def _acknowledge(self, held: HeldRange, offset: int) -> None:
        location = held.key.segment_id, offset
        key_id = self._remove(held, location)
        self._pending.acknowledge(key_id, location)

        # The message stays in the index for a while, so that a repeated acknowledgement still finds it.
        self._finished.append((location, held))
        if len(self._finished) > MAX_FINISHED:
            oldest_location, oldest_range = self._finished.popleft()
            if self._index.get(oldest_location) is oldest_range:
                del self._index[oldest_location]

    def _remove(self, held: HeldRange, location: Location) -> int:
        """Remove a message, and also its range if that has no other message. Return the message's key id."""
        self.buffer.pop(location, None)
        self.claims.pop(location, None)

        if len(held.key_ids) == 1:
            del self.ranges[held.generation][held]
            if not self.ranges[held.generation]:
                del self.ranges[held.generation]

        _, offset = location
        return held.key_ids.pop(offset)
