"""What a stream consumer has delivered and acknowledged in one key range. Performs no I/O.

Terms (see docs/design/ordered-delivery.md and docs/design/pulsar.md#consumers-of-pulsars-clients):

* A *key range* is the part of a segment's keys that one consumer reads. The offsets of a segment's ranges
  interleave. A *division* cuts a range into parts, and a *handover* moves a range to another consumer.
* A range's *generation* rises with each new owner, seek or restart after an abort.
* An *entry* is a message or a batch, as Pulsar's client receives it.
* A message is *reserved* while an open transaction has acknowledged it.
* A *pending* message is unacknowledged, but stored in a row of its own, so that its range can pass it. It is
  *held* if the client has it, and was *set aside* if it must wait instead of being sent.
"""

from bisect import bisect_right
from collections import OrderedDict, deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import Enum, auto

from scalable.api.binary.consumers.delivery import NO_RANGE, DeliveredEntry
from scalable.domain.ranges import Ranges, merge_ranges, subtract_ranges
from scalable.domain.subscriptions.key_ranges import KeyRange


class State(Enum):
    """How far a handover of the range has got."""

    READING = auto()
    RELEASING = auto()
    """The range sends nothing more, and waits for the client to finish what it has received."""
    RELEASED = auto()
    """The consumer has given up the range for good."""


@dataclass(slots=True, eq=False)
class Cursor:
    """One ownership of a key range.

    Attributes:
        key: The key range, not the key of a message.
        entries: The unacknowledged entries by first offset, in the order of their delivery.
        start: The first offset that the session delivered.
        end: All of the range's messages below this offset are in `entries`, pending or acknowledged.
        is_at_end: Whether `end` is the end of a sealed segment.
        requested: The highest `position` that the consumer has asked its session to store.
        stored: The position that the session has last confirmed as stored.
        last_ack_entry_id: The entry id of the last cumulative ACK. After a reconnect, it can name an entry
            that has not been delivered again. The client would drop that entry without another ACK.
        last_ack_set: The messages of that entry which the ACK has left unacknowledged, as a bit mask.
        parked: The entries that are kept back during a handover, or until more is known of their keys.
        foreign_reservations: The offsets of other ranges that transactions had reserved at a division. Every
            part inherits such a reservation, and would fail its commit by passing them.
        extra_permits: What the next read may add, for the messages that were set aside.
        keys_sync_id: The id of the `SyncRequest` whose response lists the keys that the range must set aside.
    """

    key: KeyRange
    generation: int
    state: State = State.READING
    entries: OrderedDict[int, DeliveredEntry] = field(default_factory=OrderedDict)
    start: int | None = None
    end: int = 0
    is_at_end: bool = False
    requested: int = 0
    stored: int = 0
    last_ack_entry_id: int = -1
    last_ack_set: int = 0
    parked: list[DeliveredEntry] = field(default_factory=list)
    foreign_reservations: frozenset[int] = frozenset()
    extra_permits: int = 0
    keys_sync_id: int = 0
    _passed: int = 0
    """The offset at which the last call of `pass_to` ended."""
    _ahead: deque[DeliveredEntry] = field(default_factory=deque)
    """The entries that `pass_to` has not reached yet, including the acknowledged ones."""

    @property
    def position(self) -> int:
        """The offset up to which the range may be acknowledged: that of its first unacknowledged message.

        Without such a message, the position is `end`. It never passes one of the `foreign_reservations`.
        """
        first_entry = next(iter(self.entries.values()), None)
        offset = self.end if first_entry is None else first_entry.first_unacknowledged_offset
        return min([offset, *self.foreign_reservations])

    @property
    def is_in_use(self) -> bool:
        """Whether the client has messages that it has not acknowledged."""
        return any(entry.is_sent for entry in self.entries.values())

    @property
    def is_draining(self) -> bool:
        """Whether the next owner or the segment's children wait for the range."""
        return self.state is State.RELEASING or (self.is_at_end and self.state is State.READING)

    @property
    def is_awaited(self) -> bool:
        """Whether the client has messages that it has not even acknowledged in a transaction."""
        return any(entry.is_sent and entry.outstanding for entry in self.entries.values())

    @property
    def is_divisible(self) -> bool:
        """Whether each entry can go to one part of the range: its hash is known, and it is not reserved."""
        return all(
            entry.hash16 is not None and not (entry.reserved & entry.unacknowledged)
            for entry in self.entries.values()
        )

    def add(self, entry: DeliveredEntry) -> None:
        entry.key = self.key
        self.entries[entry.offsets[0]] = entry
        self._ahead.append(entry)

    def remove_held(self, entry: DeliveredEntry) -> None:
        """Let go of an entry that has become a pending message, so that the range can pass it."""
        del self.entries[entry.offsets[0]]
        entry.key = KeyRange(self.key.segment_id)
        entry.fence = NO_RANGE  # Now it `is_held`.

    def pass_to(self, offset: int) -> Ranges:
        """Return the finished offsets from the end of the last call to the first entry at or after `offset`.

        An offset is finished if it is acknowledged, pending or in another range. Suppose that the range has
        entries at 0, 3 and 5, of which only 3 is acknowledged. `pass_to(4)` then stops at the entry 5, and
        returns the half-open range (1, 5). The next call continues at 5.
        """
        unacknowledged = [(reserved, reserved + 1) for reserved in self.foreign_reservations]
        while self._ahead and self._ahead[0].offsets[0] < offset:
            entry = self._ahead.popleft()
            if entry.unacknowledged and not entry.is_held:
                unacknowledged += entry.ranges(entry.unacknowledged)

        start = self._passed
        self._passed = self._ahead[0].offsets[0] if self._ahead else self.end
        return subtract_ranges([(start, self._passed)], merge_ranges(unacknowledged))

    def divide(self, keys: Sequence[KeyRange]) -> list[Cursor]:
        """Return a new cursor for each part of the range, and move each entry to the part with its hash.

        `keys` are the key ranges of the parts, in ascending order.
        """
        parts = [
            Cursor(
                key_range,
                self.generation,
                end=self.end,
                requested=self.requested,
                keys_sync_id=self.keys_sync_id,
            )
            for key_range in keys
        ]

        first_hashes = [key_range.hashes[0] for key_range in keys]
        for entry in self.entries.values():
            assert entry.hash16 is not None
            part_index = bisect_right(first_hashes, entry.hash16) - 1
            parts[part_index].add(entry)

        # Every part inherits the open reservations. Those whose entries went to another part are foreign to
        # it.
        own_reservations = {offset for offset, entry in self.entries.items() if entry.reserved}
        reserved_offsets = self.foreign_reservations | own_reservations
        for part in parts:
            part.foreign_reservations = reserved_offsets.difference(part.entries)

        self.entries.clear()
        return parts
