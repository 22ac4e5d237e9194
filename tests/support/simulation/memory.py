"""The queries of one topic with one subscription, answered from memory.

Each method stands in for the query or storage method of the same name. The sample on PostgreSQL checks the
originals.
"""

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from copy import copy
from dataclasses import dataclass, field, replace
from itertools import count
from typing import Any

from scalable.domain.errors import GenerationSuperseded, SubscriptionNotFound
from scalable.domain.keyspace import HashRange, bucket_hash, segment_hash
from scalable.domain.ranges import Range, Ranges, merge_ranges, subtract_ranges
from scalable.domain.subscriptions.assignment import Ownership, SubscriptionType
from scalable.domain.subscriptions.key_ranges import ALL_HASHES, Hashes, KeyRange
from scalable.domain.subscriptions.pending import KEYLESS, BlockedKeys, PendingKey
from scalable.domain.topics import Layout
from scalable.metadata.pending import Member
from scalable.metadata.subscriptions import (
    AssignedUnit,
    AssignmentSnapshot,
    AssignmentVersion,
    CursorOffsets,
    Ownerships,
    SubscriptionRecord,
    Window,
)
from scalable.node.runtime import node
from scalable.storage.registry import get_storage
from scalable.storage.types import (
    CursorAck,
    CursorBacklog,
    CursorChange,
    CursorState,
    KeyScan,
    LogBounds,
    PendingMessage,
    ReadResult,
    SegmentKey,
    StoredBatch,
)

ID = 1
"""That of the topic, of the subscription and of the leader's term."""
SUBSCRIPTION = "s"


@dataclass
class Log:
    batches: list[StoredBatch] = field(default_factory=list)
    start_offset: int = 0
    stable_offset: int = 0
    terminated: bool = False

    def find(self, offset: int) -> int:
        return bisect_right(self.batches, offset, key=lambda each: each.base_offset + each.count)


@dataclass
class Cursor:
    generation: int = 0
    passed: Ranges = ()
    set_aside: dict[int, int] = field(default_factory=dict)
    missed_from: int | None = None

    @property
    def position(self) -> int:
        return self.passed[0][1] if self.passed and not self.passed[0][0] else 0

    @property
    def acknowledged(self) -> Ranges:
        return subtract_ranges(self.passed, merge_ranges((at, at + 1) for at in self.set_aside))

    def add(self, runs: Iterable[Range]) -> None:
        self.passed = merge_ranges([*self.passed, *runs])


class Storage:
    """Replaces `SegmentStorage`."""

    def __init__(self) -> None:
        self.logs: dict[int, Log] = {}
        self._cursors: dict[KeyRange, Cursor] = {}

    def follow(self, layout: Layout) -> None:
        for segment_id, segment in layout.segments.items():
            if segment_id not in self.logs:
                self.logs[segment_id], self._cursors[KeyRange(segment_id)] = Log(), Cursor()
            self.logs[segment_id].terminated = not segment.is_active

    def _within(self, key: SegmentKey, hashes: Hashes = ALL_HASHES) -> list[KeyRange]:
        return sorted(filter(KeyRange(key.segment_id, hashes).contains, self._cursors))

    # Logs

    def stats(self, key: SegmentKey) -> Log:
        return self.logs[key.segment_id]

    def read(self, key: SegmentKey, *, offset: int, max_batches: int, **_: Any) -> ReadResult:
        log = self.logs[key.segment_id]
        batches, end = log.batches[log.find(offset) :][:max_batches], log.stable_offset
        next_offset = batches[-1].base_offset + batches[-1].count if batches else end
        return ReadResult(tuple(batches), next_offset, end, log.terminated, log.start_offset, end)

    def poll_logs(self, _: object, segment_ids: list[int]) -> list[LogBounds]:
        logs = map(self.logs.__getitem__, segment_ids)
        return [LogBounds(each.start_offset, each.stable_offset, each.terminated) for each in logs]

    def final_offsets(self, keys: Collection[SegmentKey]) -> dict[SegmentKey, int]:
        return {key: log.stable_offset for key in keys if (log := self.stats(key)).terminated}

    def find_ended(self, *, positions: Mapping[int, int], **_: Any) -> list[int]:
        ends = self.final_offsets([SegmentKey(ID, each) for each in positions])
        return [key.segment_id for key, end in ends.items() if positions[key.segment_id] >= end]

    def trim(self, key: SegmentKey, *, before_offset: int, **_: Any) -> None:
        log = self.stats(key)
        del log.batches[: log.find(before_offset)]
        log.start_offset = max(log.start_offset, before_offset)
        for cursor in map(self._cursors.__getitem__, self._within(key)):
            if (position := min([cursor.position, *cursor.set_aside])) < before_offset:
                cursor.missed_from = position
            cursor.add([(0, before_offset)])
            cursor.set_aside = {at: each for at, each in cursor.set_aside.items() if at >= before_offset}

    # Cursors

    def lock_cursors(self, **_: Any) -> None:
        pass

    def cursors(
        self, key: SegmentKey, *, within: Hashes = ALL_HASHES, for_owner: bool = False, **_: Any
    ) -> list[CursorState]:
        states = []
        for part in self._within(key, within):
            cursor = self._cursors[part]
            seen = cursor if for_owner else Cursor(passed=cursor.acknowledged)
            beyond = tuple(run for run in seen.passed if run[0])
            states.append(CursorState(SUBSCRIPTION, seen.position, 0, cursor.generation, beyond, part.hashes))
        return states

    def cursors_and_reservations(
        self, *, starts: Sequence[tuple[KeyRange, int]], **_: Any
    ) -> tuple[object, object]:
        keys = (each[0] for each in starts)
        return [self.cursors(SegmentKey(ID, at), within=hashes, for_owner=True) for at, hashes in keys], ()

    def backlogs(self, *, segment_ids: Collection[int] | None = None, **_: Any) -> list[CursorBacklog]:
        keys = (key for key in self._cursors if segment_ids is None or key.segment_id in segment_ids)
        return [self._measure(key, self._cursors[key]) for key in sorted(keys)]

    def _measure(self, key: KeyRange, cursor: Cursor) -> CursorBacklog:
        log, position = self.logs[key.segment_id], min([cursor.position, *cursor.set_aside])
        return CursorBacklog(
            segment_id=key.segment_id,
            subscription=SUBSCRIPTION,
            position=position,
            acknowledged=sum(end - first for first, end in cursor.passed) - len(cursor.set_aside) - position,
            start_offset=log.start_offset,
            end_offset=log.stable_offset,
            terminated=log.terminated,
            stable_offset=log.stable_offset,
            aborted=0,
            next_offset=position,
            frontier=cursor.passed[-1][1] if cursor.passed else 0,
            first_offset=log.start_offset,
            missed_from=cursor.missed_from,
            first_hash=key.hashes[0],
            last_hash=key.hashes[1],
            set_aside=len(cursor.set_aside),
            passed=cursor.position,
        )

    def backlogs_by_subscription(self, keys: Mapping[object, set[int]]) -> dict[object, list[CursorBacklog]]:
        return {key: self.backlogs(segment_ids=segment_ids) for key, segment_ids in keys.items()}

    def advance_generations(self, *, generations: Sequence[tuple[KeyRange, str, int]], **_: Any) -> None:
        for key, _name, generation in generations:
            self._cursors[key].generation = generation

    def try_acknowledge(self, acks: Sequence[CursorAck]) -> list[None]:
        return [None] * len(acks)

    def acknowledge(self, key: SegmentKey, *, position: int, **options: Any) -> Cursor:
        return self.acknowledge_ranges(key, ranges=[(0, position)], **options)

    def acknowledge_ranges(
        self, key: SegmentKey, *, hashes: Hashes, generation: int, ranges: Iterable[Range], **_: Any
    ) -> Cursor:
        if (cursor := self._cursors.get(KeyRange(key.segment_id, hashes))) is None:
            raise SubscriptionNotFound(subscription=SUBSCRIPTION)
        if generation != cursor.generation:
            raise GenerationSuperseded(
                segment_id=key.segment_id, generation=generation, current_generation=cursor.generation
            )
        cursor.add(ranges)
        return cursor

    def seek_many(self, positions: Mapping[tuple[SegmentKey, str, Hashes], int]) -> None:
        for (key, _, hashes), position in positions.items():
            part = KeyRange(key.segment_id, hashes)
            self._cursors[part] = Cursor(self._cursors[part].generation, merge_ranges([(0, position)]))

    def skip_many(self, positions: Mapping[object, int]) -> None:
        assert not positions

    def divide_cursor(self, key: SegmentKey, *, parts: Sequence[Hashes], **_: Any) -> None:
        whole = self._cursors.pop(KeyRange(key.segment_id, (parts[0][0], parts[-1][1])))
        for part in (KeyRange(key.segment_id, hashes) for hashes in parts):
            own = {at: each for at, each in whole.set_aside.items() if part.has_hash(bucket_hash(each))}
            self._cursors[part] = replace(whole, set_aside=own)

    def join_cursors(
        self, key: SegmentKey, *, hashes: Hashes, generation: int, unacknowledged: Ranges, **_: Any
    ) -> bool:
        joined = Cursor(generation, subtract_ranges([(0, self.stats(key).stable_offset)], unacknowledged))
        for part in self._within(key, hashes):
            joined.set_aside |= self._cursors.pop(part).set_aside
        self._cursors[KeyRange(key.segment_id, hashes)] = joined
        return True

    # Pending messages

    def set_aside(self, *, changes: Mapping[KeyRange, CursorChange], **_: Any) -> dict[int, int]:
        for key, change in changes.items():
            cursor = self._cursors[key]
            unread = subtract_ranges([(at, at + 1) for at in change.set_aside], cursor.passed)
            cursor.set_aside |= {at: change.set_aside[at] for run in unread for at in range(*run)}
            cursor.add([*change.passed, *unread])
            for offset in change.finished:
                cursor.set_aside.pop(offset, None)
        return dict(sorted((key.segment_id, self._cursors[key].position) for key in changes))

    def list_set_aside(self, *, scans: Sequence[KeyScan], **_: Any) -> dict[int, list[PendingMessage]]:
        wanted, found = {each.key_id: each for each in scans}, defaultdict(list)
        for key, cursor in self._cursors.items() if scans else ():
            for offset, key_id in cursor.set_aside.items():
                if key_id in wanted and (key.segment_id, offset) > (wanted[key_id].after or (-1, -1)):
                    found[key_id].append((key.segment_id, offset))
        return {
            key_id: [self._locate(*each) for each in sorted(locations)[: wanted[key_id].max_messages]]
            for key_id, locations in found.items()
        }

    def count_set_aside(self, *, scans: Sequence[KeyScan], **_: Any) -> dict[int, tuple[object, int]]:
        return {key: (each[0].location, len(each)) for key, each in self.list_set_aside(scans=scans).items()}

    def total_set_aside(self, **_: Any) -> int:
        return sum(len(each.set_aside) for each in self._cursors.values())

    def _locate(self, segment_id: int, offset: int) -> PendingMessage:
        log = self.logs[segment_id]
        return PendingMessage((segment_id, offset), log.batches[log.find(offset)].base_offset, False)

    def restore_order(self, **_: Any) -> None:
        for cursor in self._cursors.values():
            cursor.passed, cursor.set_aside = cursor.acknowledged, {}


class Pending:
    """Replaces `scalable.metadata.pending`."""

    def __init__(self) -> None:
        self.keys: dict[int, PendingKey] = {}
        self.members: dict[str, Member] = {}
        self.epochs = count(1)

    def read_member(self, _: int, consumer: str) -> Member | None:
        return self.members.get(consumer)

    def write_request_id(self, _: int, consumer: str, request_id: int) -> None:
        self.members[consumer] = self.members[consumer]._replace(request_id=request_id)

    def renew_epochs(self, _: int) -> None:
        self.members |= {name: each._replace(epoch=next(self.epochs)) for name, each in self.members.items()}

    def read_keys(self, _: int, key_ids: Collection[int], *, claimant: str = "") -> list[PendingKey]:
        return [
            copy(each)
            for each in self.keys.values()
            if each.key_id in key_ids or (each.holder == claimant and each.held_until is None)
        ]

    def list_claimable(
        self, _: int, consumer: str, layout: Layout, ranges: Collection[KeyRange], **limits: int
    ) -> list[PendingKey]:
        is_inside = _match(layout, ranges)
        due = [
            each
            for each in self.keys.values()
            if each.has_waiting and each.due_at_ms <= limits["until_ms"] and not each.is_paused
            if each.holder in (None, consumer) and not (each.attempt and each.held_until) and is_inside(each)
        ]
        due.sort(key=lambda each: each.due_at_ms)
        surplus = [each for each in due if each.attempt][limits["max_retries"] :]
        return [copy(each) for each in due if each not in surplus][: limits["max_keys"]]

    def list_due(self, _: object) -> dict[int, list[PendingKey]]:
        """Without a clock, this also lists the retries that are not due."""
        waiting = (each for each in self.keys.values() if each.has_waiting)
        return {ID: [copy(each) for each in waiting if not each.is_paused]}

    def read_blocked(
        self, _: int, consumer: str, layout: Layout, ranges: Collection[KeyRange]
    ) -> BlockedKeys:
        is_inside, keys = _match(layout, ranges), self.keys.values()
        waiting = [each for each in keys if each.has_waiting and is_inside(each)]
        foreign = [each for each in keys if each.holder not in (None, consumer) and is_inside(each)]
        return BlockedKeys(
            waiting=[each.key_hash for each in waiting if not each.key_id & KEYLESS],
            foreign=[each.key_hash for each in foreign if not each.key_id & KEYLESS],
            has_pending=bool(waiting or foreign),
            is_awaited=any(
                each.has_waiting and each.holder == consumer and not is_inside(each) for each in keys
            ),
        )

    def write_keys(self, _: int, keys: Sequence[PendingKey]) -> None:
        for key in keys:
            self.keys[key.key_id] = copy(key)
            if not (key.holder or key.has_waiting):
                del self.keys[key.key_id]

    def count_held(self, _: int) -> int:
        return sum(each.holder is not None for each in self.keys.values())

    def release_keys(self, _: int, holders: Collection[str], *, vanished: bool) -> None:
        for key in self.keys.values():
            if key.holder in holders:
                key.holder, key.held_until, key.is_paused, key.has_waiting = None, None, False, True
                key.is_suspect |= vanished

    def raise_floor(self, *_: object) -> None:
        """Only PostgreSQL has dead rows to skip."""

    def has_keys(self, _: int) -> bool:
        return bool(self.keys)

    def delete_keys(self, _: int) -> bool:
        deleted, self.keys = self.keys, {}
        return bool(deleted)

    def write_suspects(self, *_: object) -> None:
        """Only a worker with a dead-letter topic would use them."""


def _match(layout: Layout, ranges: Collection[KeyRange]) -> Callable[[PendingKey], bool]:
    sides = [(layout.segments[key.segment_id].hash_range, *key.hashes) for key in ranges]

    def is_inside(key: PendingKey) -> bool:
        high, low = segment_hash(key.key_hash), bucket_hash(key.key_hash)
        return any(first <= low <= last and own.start <= high <= own.end for own, first, last in sides)

    return is_inside


class Subscriptions:
    """Replaces `scalable.metadata.subscriptions`."""

    def __init__(self, layout: Layout, pending: Pending, node_urls: frozenset[str]) -> None:
        self.layout, self._pending, self._node_urls = layout, pending, node_urls
        self._record = SubscriptionRecord(ID, ID, SUBSCRIPTION, SubscriptionType.STREAM, 0, 0)
        self._stored = Ownerships({}, frozenset())
        self._sessions: dict[str, str] = {}
        self._disconnected: set[str] = set()

    def lock(self, *_: object) -> SubscriptionRecord:
        return self._record

    find = find_by_name = get = lock

    def defer_lock(self, _: int) -> Callable[[], SubscriptionRecord]:
        return self.lock

    def find_with_session(self, _: object, __: str, consumer: str) -> tuple[SubscriptionRecord, str | None]:
        return self._record, self._sessions.get(consumer)

    def lock_many(self, _: object) -> list[SubscriptionRecord]:
        return [self._record]

    def list_to_balance(self, consumer_counts: Mapping[int, int]) -> list[SubscriptionRecord]:
        is_divided = not all(key.is_whole for key in self._stored.owned)
        return [self._record for each in consumer_counts.values() if each > 1 or is_divided]

    def read_layout(
        self, _: int, segment_ids: Collection[int] | None = None, *, with_active: bool = False
    ) -> Layout:
        segments = {
            key: each
            for key, each in self.layout.segments.items()
            if segment_ids is None or key in segment_ids or (with_active and each.is_active)
        }
        return replace(self.layout, segments=segments)

    def increment_generations(self, _: object) -> None:
        self._record = replace(self._record, generation=self._record.generation + 1)

    def mark_shared(self, _: int) -> None:
        pass

    # Consumers

    def session_graces(self, _: object) -> list[tuple[int, None, None]]:
        return [(ID, None, None)]

    def registrations(self, _: int) -> list[object]:
        return []  # The leader asks only before the first consumer joins.

    def sole_consumer(self, _: int) -> None:
        return None

    def session_ids(self, _: int, names: Collection[str]) -> dict[str, str]:
        return {name: each for name, each in self._sessions.items() if name in names}

    def read_sessions(self, _: int, names: Collection[str]) -> tuple[dict[str, str], str | None, bool]:
        return self.session_ids(ID, names), next(iter(self._sessions.values()), None), False

    def write_consumers(self, _: int, sessions: Mapping[str, str]) -> None:
        self._sessions |= sessions
        self._disconnected -= sessions.keys()
        self._pending.members |= {name: Member(next(self._pending.epochs), 0, 0) for name in sessions}

    def write_disconnected(self, _: int, names: Collection[str]) -> None:
        self._disconnected = set(names)

    def remove_consumers(self, _: int, names: Collection[str]) -> bool:
        for name in (known := self.session_ids(ID, names)):
            del self._sessions[name], self._pending.members[name]
        return bool(known)

    # Ownership

    def ownerships(self, _: int, segment_ids: Collection[int] | None = None) -> Ownerships:
        if segment_ids is None:
            return self._stored
        owned = {key: each for key, each in self._stored.owned.items() if key.segment_id in segment_ids}
        return Ownerships(owned, self._stored.drained_ranges.intersection(owned))

    def _list_owned_segments(self) -> set[int]:
        return {key.segment_id for key, each in self._stored.owned.items() if each.target is not None}

    def current_ownerships(self, _: int, segment_ids: Collection[int] = ()) -> Ownerships:
        return self.ownerships(ID, self._list_owned_segments().union(segment_ids))

    def ownerships_with_session(self, _: int, __: object, consumer: str) -> tuple[Ownerships, str | None]:
        return self._stored, self._sessions.get(consumer)

    def read_to_balance(self, _: object, *, generations: int) -> dict[int, tuple[set[int], Ownerships]]:
        found = self._list_owned_segments()
        for _ in range(generations):
            found |= {child for key in found for child in self.layout.get(key).child_ids}
        found |= {key.segment_id for key in self._stored.owned if not key.is_whole}
        return {ID: (found, self.ownerships(ID, found))}

    def read_windows(self, *_: object, named: Collection[int], everything: bool) -> dict[int, Window]:
        visible = dict.fromkeys(self.layout.segments, False) if everything else self._find_window(named)
        parents = {parent for key in visible for parent in self.layout.get(key).parent_ids}
        window = Window(
            layout=self.read_layout(ID, parents.union(visible)),
            segment_ids=frozenset(visible),
            stored=self.ownerships(ID, visible),
            consumers={name: name not in self._disconnected for name in self._sessions},
            walls=frozenset(key for key, is_wall in visible.items() if is_wall),
            other_divisions=sum(
                key.hashes[0] > 0 for key in self._stored.owned if key.segment_id not in visible
            ),
        )
        return {ID: window}

    def _find_window(self, named: Collection[int]) -> dict[int, bool]:
        drained, walls = self._stored.drained, list[HashRange]()
        passed = {*named, *(key.segment_id for key in self._stored.drained_ranges)}
        passed |= {
            each.segment_id
            for each in get_storage().backlogs(incarnation=ID)
            if each.ordered_offset >= each.end_offset
        }
        visible = dict.fromkeys(drained.intersection(named), False)
        for segment in map(self.layout.get, sorted(self.layout.segments.keys() - drained)):
            if not any(map(segment.hash_range.overlaps, walls)):
                visible[segment.segment_id] = segment.is_active or segment.segment_id not in passed
            if visible.get(segment.segment_id, True):
                walls.append(segment.hash_range)
        return visible

    def write_ownerships(self, changes: Mapping[int, Ownerships]) -> None:
        new = changes[ID]
        for key in new.owned:
            self.delete_ownerships(ID, key)
        owned: dict[KeyRange, Ownership] = dict(sorted({**self._stored.owned, **new.owned}.items()))
        self._stored = Ownerships(owned, self._stored.drained_ranges | new.drained_ranges & new.owned.keys())
        self.increment_generations([ID])

    def delete_ownerships(self, _: int, within: KeyRange) -> None:
        kept = {key: each for key, each in self._stored.owned.items() if not within.overlaps(key)}
        self._stored = Ownerships(kept, self._stored.drained_ranges.intersection(kept))

    def assignment_version(self, _: int, **__: object) -> AssignmentVersion:
        return AssignmentVersion(ID, node.id, self._record.generation, self.layout.epoch, self._node_urls)

    def read_assignment(self, _: int, **__: object) -> AssignmentSnapshot:
        units = [
            AssignedUnit(key, it.owner, it.next_owner, it.generation, at.hash_range, at.state, it.skipped, 0)
            for key, it in self._stored.owned.items()
            for at in [self.layout.segments[key.segment_id]]
            if it.owner
        ]
        return AssignmentSnapshot(
            **self.assignment_version(ID)._asdict(),
            incarnation=ID,
            name=SUBSCRIPTION,
            type=SubscriptionType.STREAM,
            restored_generation=0,
            units=tuple(units),
            cursors={
                cursor.key_range: CursorOffsets(cursor.position, cursor.passed, cursor.missed_from)
                for cursor in get_storage().backlogs(incarnation=ID)
            },
            consumers={name: each.epoch for name, each in self._pending.members.items()},
            exclusive=False,
            has_pending=bool(self._pending.keys),
        )
