"""A per-message reference model of a shared cursor, compared with the storage after random steps.

Leases last either an hour or zero seconds, so the results do not depend on timing.
"""

from dataclasses import dataclass, field

from hypothesis import strategies as st

from scalable.domain.errors import CursorReset
from scalable.storage.registry import SegmentStorage
from scalable.storage.types import ClaimAck, ClaimAcks, SegmentKey
from scalable.wire.records.batch import decode_header
from tests.support.storage import (
    append_batches,
    batch,
    delayed,
    get_backlog,
    get_cursor_incarnation,
    new_store,
)

HOUR = 3600.0
SESSIONS = st.sampled_from(["x", "y", "z"])
LEASES = st.sampled_from([0.0, HOUR])


@dataclass(slots=True)
class Message:
    """The expected state of a message. It can be claimed when `until` is 0."""

    acknowledged: bool = False
    session: str | None = None
    until: float = 0
    deliveries: int = 0


@dataclass(slots=True)
class ClaimModel:
    """Applies each step to both the storage and a list of messages."""

    storage: SegmentStorage
    key: SegmentKey
    messages: list[Message] = field(default_factory=list)
    incarnation: int = field(init=False)
    frontier: int = 0

    def __post_init__(self) -> None:
        self.incarnation = get_cursor_incarnation(self.storage, self.key)

    @property
    def unacknowledged(self) -> list[int]:
        return [offset for offset, message in enumerate(self.messages) if not message.acknowledged]

    def append(self, count: int, *, later: bool) -> None:
        first = len(self.messages)
        payload = delayed(first, first + count) if later else batch(first, first + count)
        append_batches(self.storage, self.key, [payload], producer="p")
        self.messages += [Message(until=HOUR if later else 0) for _ in range(count)]

    def claim(self, session: str, count: int, lease: float) -> None:
        free = [offset for offset in self.unacknowledged if not self.messages[offset].until]
        result = self.storage.claim(
            self.key,
            subscription="s",
            consumer="c",
            session=session,
            max_messages=count,
            max_bytes=10**9,
            lease_seconds=lease,
        )
        offsets: list[int] = []
        for claimed in result.batches:
            for first, end, deliveries, _ in claimed.ranges:
                assert claimed.base_offset <= first < end <= claimed.base_offset + claimed.count
                for offset in range(first, end):
                    message = self.messages[offset]
                    message.deliveries += 1
                    assert message.deliveries == deliveries
                    message.session, message.until = session, lease
                    offsets.append(offset)
        assert len(offsets) == len(set(offsets)) == min(count, len(free))
        assert set(offsets) <= set(free)
        assert result.incarnation == self.incarnation
        assert (result.next_due_seconds is None) == bool(offsets or not self.unacknowledged)

    def acknowledge(self, first: int, end: int) -> None:
        self.storage.acknowledge_ranges(
            self.key, subscription="s", generation=None, ranges=[(first, end)], incarnation=self.incarnation
        )
        self._set_acknowledged(first, end)

    def acknowledge_claims(self, ranges: list[tuple[int, int]]) -> None:
        ack = ClaimAck(self.key.segment_id, self.incarnation, ranges)
        if self.storage.acknowledge_claims(ClaimAcks(self.key.incarnation, "s", [ack])):
            for first, end in ranges:
                self._set_acknowledged(first, end)
        else:
            assert not self.messages[max(end for _, end in ranges) - 1].deliveries

    def acknowledge_up_to(self, position: int) -> None:
        self.storage.acknowledge(self.key, subscription="s", generation=0, position=position)
        self._set_acknowledged(0, position)

    def return_claims(
        self, session: str, ranges: list[tuple[int, int]] | None, delay: float, count_delivery: bool
    ) -> None:
        held = self._held(session, ranges)
        assert len(held) == self.storage.return_claims(
            self.key,
            subscription="s",
            session=session,
            ranges=ranges,
            delay_seconds=delay,
            count_delivery=count_delivery,
        )
        for message in held:
            message.session, message.until = None, delay
            message.deliveries -= not count_delivery

    def renew(self, session: str, ranges: list[tuple[int, int]] | None, lease: float) -> None:
        held = self._held(session, ranges)
        assert len(held) == self.storage.renew(
            self.key, subscription="s", session=session, lease_seconds=lease, ranges=ranges
        )
        for message in held:
            message.until = lease

    def skip_to(self, position: int) -> None:
        self.storage.skip_to(self.key, subscription="s", position=position)
        self._raise_incarnation()
        for offset in range(position):
            self.messages[offset].acknowledged = True
        for message in self.messages:
            if message.session is not None:
                message.deliveries -= message.until > 0  # Only expired claims count as deliveries.
                message.session, message.until = None, 0

    def seek(self, position: int) -> None:
        self.storage.seek(self.key, subscription="s", position=position)
        self._raise_incarnation()
        later = self.storage.read(self.key, offset=0, max_bytes=10**9, max_batches=1000).batches
        delayed_offsets = {
            offset
            for stored in later
            if decode_header(stored.payload).deliver_at_ms
            for offset in range(stored.base_offset, stored.base_offset + stored.count)
        }
        for offset, message in enumerate(self.messages):
            message.acknowledged = offset < position
            message.session, message.deliveries = None, 0
            message.until = HOUR if offset in delayed_offsets else 0

    def check(self) -> None:
        cursor = self.storage.cursor(self.key, subscription="s")
        assert cursor is not None
        unacknowledged = self.unacknowledged
        assert cursor.position == (unacknowledged[0] if unacknowledged else len(self.messages))
        assert cursor.incarnation == self.incarnation
        actual = {offset for first, end in cursor.acknowledged for offset in range(first, end)}
        expected = {offset for offset, message in enumerate(self.messages) if message.acknowledged}
        assert actual == {offset for offset in expected if offset > cursor.position}
        assert get_backlog(self.storage, self.key, subscription="s") == len(unacknowledged)

    def _raise_incarnation(self) -> None:
        if self.messages:
            try:
                self.storage.acknowledge_ranges(
                    self.key,
                    subscription="s",
                    generation=None,
                    ranges=[(0, len(self.messages))],
                    incarnation=self.incarnation,
                )
                raise AssertionError("a stale acknowledgement was accepted")
            except CursorReset:
                pass
        self.incarnation += 1

    def _held(self, session: str, ranges: list[tuple[int, int]] | None) -> list[Message]:
        offsets = range(len(self.messages)) if ranges is None else range(*ranges[0])
        return [
            self.messages[offset]
            for offset in offsets
            if self.messages[offset].session == session and not self.messages[offset].acknowledged
        ]

    def _set_acknowledged(self, first: int, end: int) -> None:
        for message in self.messages[first:end]:
            message.acknowledged = True


def check_claims(storage: SegmentStorage, data: st.DataObject) -> None:
    """Run random steps on a new store and compare it with the model after each one."""
    model = ClaimModel(storage, new_store(storage, "s"))
    model.append(12, later=False)
    for _ in range(data.draw(st.integers(5, 25), label="steps")):
        _step(model, data)
        model.check()


def _step(model: ClaimModel, data: st.DataObject) -> None:
    end = len(model.messages)
    kind = data.draw(
        st.sampled_from(
            [
                *("append", "claim", "claim", "acknowledge", "return", "renew"),
                *("acknowledge claims", "acknowledge claims", "up to", "skip", "seek"),
            ]
        )
    )
    if kind == "append" or not end:
        model.append(data.draw(st.integers(1, 6)), later=data.draw(st.booleans()))
    elif kind == "claim":
        model.claim(data.draw(SESSIONS), data.draw(st.integers(1, 12)), data.draw(LEASES))
    elif kind == "acknowledge":
        model.acknowledge(*_range(data, end))
    elif kind == "acknowledge claims":
        model.acknowledge_claims([_range(data, end), _range(data, end)])
    elif kind == "up to":
        model.acknowledge_up_to(data.draw(st.integers(0, end)))
    elif kind == "return":
        ranges = data.draw(st.sampled_from([None, [_range(data, end)]]))
        model.return_claims(data.draw(SESSIONS), ranges, data.draw(LEASES), data.draw(st.booleans()))
    elif kind == "renew":
        ranges = data.draw(st.sampled_from([None, [_range(data, end)]]))
        model.renew(data.draw(SESSIONS), ranges, data.draw(LEASES))
    elif kind == "skip":
        model.skip_to(data.draw(st.integers(0, end)))
    else:
        model.seek(data.draw(st.integers(0, end)))


def _range(data: st.DataObject, end: int) -> tuple[int, int]:
    first = data.draw(st.integers(0, end - 1))
    return first, data.draw(st.integers(first + 1, end))
