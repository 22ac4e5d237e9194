"""Divide a subscription's work among its consumers. See docs/design/key-ranges.md."""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import cycle, groupby
from math import inf
from typing import NamedTuple

from scalable.domain.keyspace import KEYSPACE_SIZE
from scalable.domain.subscriptions.assignment import NOBODY, Ownership, assign, parent_owners
from scalable.domain.subscriptions.key_ranges import (
    KeyRange,
    by_segment,
    find_readable,
)
from scalable.domain.topics import Layout

# Shares of work

Weights = Mapping[int, float]
"""The number of waiting messages by bucket hash."""
Work = Mapping[KeyRange, Weights]

MIN_HOT_MESSAGES = 8
"""A key with fewer waiting messages is not worth a range of its own."""


def spread_evenly(key: KeyRange, total: float, *, points: int = 256) -> dict[int, float]:
    """Return weights for a range whose keys are unknown."""
    points = min(points, key.size)
    return {key.hashes[0] + key.size * index // points: total / points for index in range(points)}


def divide_work(work: Work, count: int) -> list[list[KeyRange]]:
    """Cut ranges into at most `count` shares of about the same weight.

    A hash that weighs a whole share gets one to itself. Those shares come first. A range that weighs less
    than a share stays in one piece, so repeated calls do not grind the ranges down.
    """
    weights = {(key, hash16): work[key][hash16] for key in sorted(work) for hash16 in sorted(work[key])}
    total, shares = sum(weights.values()), list[list[KeyRange]]()
    starts: dict[KeyRange, dict[int, int]] = {key: {} for key in sorted(work)}
    hot: dict[KeyRange, list[int]] = {key: [] for key in work}
    for key, hash16 in heapq.nlargest(count - 1, weights, key=weights.__getitem__):
        if weights[key, hash16] < max(MIN_HOT_MESSAGES, total / (count - len(shares))):
            break
        total -= weights.pop((key, hash16))
        hot[key].append(hash16)
        shares.append([KeyRange(key.segment_id, (hash16, hash16))])
    below, share = 0.0, total / (count - len(shares))
    for key, group in groupby(weights.items(), key=lambda item: item[0][0]):
        points = {hash16: weight for (_, hash16), weight in group}
        if (size := sum(points.values())) <= share:
            points = {key.hashes[0]: size}
        for hash16, weight in points.items():
            index = min(int((below + weight / 2) / share), count - len(shares) - 1)
            starts[key].setdefault(index, hash16 if starts[key] else key.hashes[0])
            below += weight
    others: dict[int, list[KeyRange]] = {}
    for key, by_index in starts.items():
        for index, piece in zip(by_index or [0], key.divide(by_index.values()), strict=True):
            for part in piece.isolate(hot[key]):
                if part.hashes[0] not in hot[key]:
                    others.setdefault(index, []).append(part)
    return [*shares, *others.values()]


def match_helpers(loads: Mapping[str, float], idle: Iterable[str]) -> dict[str, list[str]]:
    """Give each idle consumer to the busy one that would otherwise have the largest share."""
    helpers: dict[str, list[str]] = {}
    largest = sorted((-load, name) for name, load in loads.items() if load)
    for helper in idle if largest else ():
        name = largest[0][1]
        helpers.setdefault(name, []).append(helper)
        heapq.heapreplace(largest, (-loads[name] / (len(helpers[name]) + 1), name))
    return helpers


# Changes to an assignment


@dataclass(kw_only=True)
class AssignmentPlan:
    """A subscription's key ranges and their owners, which the methods change in place.

    `spare_divisions` is the number of ranges that may still be added. `count_free_cursors` returns a second
    limit for that. It is expensive, so it is called only before the first division.
    """

    layout: Layout
    consumers: frozenset[str]
    owned: dict[KeyRange, Ownership]
    drained: set[KeyRange]
    shares_segments: bool
    multi_topic: bool
    spare_divisions: int
    count_free_cursors: Callable[[], int] | None = None

    def list_readable(self) -> list[KeyRange]:
        return find_readable(self.layout, self.owned.keys() - self.drained)

    def is_sealed(self, key: KeyRange) -> bool:
        return not self.layout.segments[key.segment_id].is_active

    def measure_width(self, keys: Iterable[KeyRange]) -> float:
        """Return the fraction of all possible keys that falls into these ranges."""
        segments = self.layout.segments
        return sum(key.size * segments[key.segment_id].hash_range.size for key in keys) / KEYSPACE_SIZE**2

    def group_by_target(self, keys: Iterable[KeyRange]) -> dict[str, list[KeyRange]]:
        """Return each consumer's ranges after the pending handovers."""
        groups: dict[str, list[KeyRange]] = {name: [] for name in sorted(self.consumers)}
        for key in keys:
            if (target := self.owned[key].target) in groups:
                groups[target].append(key)
        return groups

    def divide(self, key: KeyRange, parts: Sequence[KeyRange]) -> bool:
        """Replace an unfinished range by its parts. Return False if that is not allowed."""
        if (
            not self.shares_segments
            or key in self.drained
            or (parts[1:] and len(parts) - 1 > self._count_spare())
        ):
            return False
        self.spare_divisions -= len(parts) - 1
        self.owned |= dict.fromkeys(parts, self.owned.pop(key))
        return True

    def _count_spare(self) -> int:
        if self.count_free_cursors:
            self.spare_divisions = min(self.spare_divisions, self.count_free_cursors())
            self.count_free_cursors = None
        return self.spare_divisions

    def move(self, key: KeyRange, target: str) -> None:
        self.owned[key] = self.owned[key].reassigned_to(target, self.consumers)

    def share(self, work: Work, consumers: Sequence[str]) -> None:
        """Divide the first consumer's work among all of them."""
        shares = divide_work(work, min(len(consumers), self._count_spare() + len(work)))
        targets = {part: name for share, name in zip(shares, consumers, strict=False) for part in share}
        for key in work:
            parts = sorted(filter(key.contains, targets))
            if self.divide(key, parts):
                for part in parts:
                    self.move(part, targets[part])

    def give_away(self, keys: Iterable[KeyRange], consumers: Sequence[str]) -> None:
        """Move ranges to the consumers in turn. A whole segment is halved, or `rebalance` would return it."""
        targets = cycle(consumers)
        for key in keys:
            parts = key.divide([KEYSPACE_SIZE // 2]) if key.is_whole else [key]
            if self.divide(key, parts):
                for part in parts:
                    self.move(part, next(targets))

    def rebalance(self) -> None:
        """Give every readable range an owner, and every consumer a range if possible. Idempotent."""
        readable = self.list_readable() if self.consumers else []
        owners = {key: each.owner for key, each in self.owned.items() if each.owner is not None}
        known = by_segment(key for key, name in owners.items() if name in self.consumers)
        blocked = self.owned.keys() - self.drained - set(readable or self.list_readable())
        for key in self.owned.keys() - set(readable):
            self.owned[key] = self.owned[key].withdrawn() if key in blocked else self.owned[key].vacated()
        # A sharing subscription may have uneven counts on purpose, because its segments differ in load.
        is_settled = (
            owners.keys() == set(readable) and {self.owned[key].target for key in readable} == self.consumers
        )
        if all(key.is_whole for key in readable) and not (is_settled and self.shares_segments):
            self._balance_counts(readable, owners)
        else:
            self._assign_unowned(readable)
        # A multi-topic consumer probably has other topics, and a sealed segment may be about to drain.
        is_changing = any(self.owned[key].target == NOBODY or self.is_sealed(key) for key in readable)
        if self.shares_segments and not self.multi_topic and not is_changing:
            self._employ_idle(readable)
        for key, each in self.owned.items():
            # An owner that has only just been chosen has nothing to finish.
            if each.next_owner and not any(old.contains(key) for old in known.get(key.segment_id, ())):
                self.owned[key] = each.restarted()

    def _balance_counts(self, readable: Sequence[KeyRange], owners: Mapping[KeyRange, str]) -> None:
        pending = {key: name for key in readable if (name := self.owned[key].next_owner)}
        current = dict(owners)
        if self.multi_topic:  # A handover that changes nothing here may serve the balance across topics.
            current |= {key: name for key, name in pending.items() if name in self.consumers}
        preferred = parent_owners(self.layout, readable, owners) | pending
        for key, target in assign(readable, self.consumers, current, preferred).items():
            self.move(key, target)

    def _assign_unowned(self, readable: Sequence[KeyRange]) -> None:
        unowned = []
        for key in readable:
            names = self.owned[key].target, self.owned[key].owner
            target = next((name for name in names if name == NOBODY or name in self.consumers), None)
            if target is None:
                unowned.append(key)
            else:
                self.move(key, target)
        groups = self.group_by_target(readable) if unowned else {}
        loads = sorted((self.measure_width(keys), name) for name, keys in groups.items())
        for key in sorted(unowned, key=lambda key: -self.measure_width([key])):
            load, name = loads[0]
            self.move(key, name)
            heapq.heapreplace(loads, (load + self.measure_width([key]), name))

    def _employ_idle(self, readable: Sequence[KeyRange]) -> None:
        groups = self.group_by_target(readable)
        wide = {name: [key for key in keys if key.size > 1] for name, keys in groups.items()}
        widths = {name: self.measure_width(keys) for name, keys in wide.items()}
        owners = {self.owned[key].owner for key in readable}  # One that gives all away is still at work.
        idle = [name for name in groups if not groups[name] and name not in owners]
        for name, helpers in match_helpers(widths, idle).items():
            points = len(helpers) + 1
            work = {key: spread_evenly(key, self.measure_width([key]), points=points) for key in wide[name]}
            self.share(work, [name, *helpers])


# The pace of a range

WINDOW_SECONDS = 2.0
"""Longer than the second by which the cursor of a range without messages can lag."""
STALLED_SECONDS = 5.0
SILENT_SECONDS = 30.0
"""A consumer that acknowledges at shorter intervals is judged only by its acknowledgements."""


class Reading(NamedTuple):
    """A cursor at one time. `backlog` counts offsets, including those of other ranges."""

    at_seconds: float
    position: int
    backlog: int
    stable_offset: int

    @property
    def passed(self) -> int:
        return self.stable_offset - self.backlog


class Pace:
    """The recent readings of a key range in one generation."""

    def __init__(self, first: Reading) -> None:
        self._readings = deque([first])
        self._moved_at = self._lagged_at = first.at_seconds
        self._moved_too_little = False
        self.sampled_at = -inf
        self.missed_rejoins = 0
        """How often the owner has not released the range in time, while its neighbours waited."""

    def add(self, reading: Reading) -> None:
        has_moved = reading.passed > self._readings[-1].passed or not reading.backlog
        self._readings.append(reading)
        while reading.at_seconds - self._readings[1].at_seconds >= WINDOW_SECONDS:
            self._readings.popleft()
        if has_moved:
            # A new owner passes the offsets of other ranges even before its application starts.
            self._moved_at, self._moved_too_little = reading.at_seconds, self.is_known and self.is_behind
        if reading.position < self._readings[0].stable_offset:
            self._lagged_at = reading.at_seconds

    def repeat(self, at_seconds: float) -> None:
        """Record that the last reading was still true at a later time."""
        self.add(self._readings[-1]._replace(at_seconds=at_seconds))

    @property
    def is_known(self) -> bool:
        """Whether there are enough readings for `is_behind`."""
        old, new = self._readings[0], self._readings[-1]
        return new.at_seconds - old.at_seconds >= WINDOW_SECONDS or not new.backlog

    @property
    def is_behind(self) -> bool:
        """Whether work has waited for a whole window, and will take another."""
        return self._readings[-1].passed < self._readings[0].stable_offset and self.windows_to_finish > 1

    @property
    def needs_help(self) -> bool:
        """Whether it was behind even after its last acknowledgement, or that was long ago."""
        return self._moved_too_little or self._readings[-1].at_seconds - self._moved_at >= SILENT_SECONDS

    @property
    def windows_to_finish(self) -> float:
        old, new = self._readings[0], self._readings[-1]
        return new.backlog / max(1, new.passed - old.passed)

    @property
    def is_stalled(self) -> bool:
        return self._readings[-1].at_seconds - self._moved_at >= STALLED_SECONDS

    @property
    def caught_up_seconds(self) -> float:
        """For how long no message has stayed unacknowledged for a whole window."""
        return self._readings[-1].at_seconds - self._lagged_at
