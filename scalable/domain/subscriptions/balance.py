"""Divide a subscription's work among its consumers. See docs/design/ordered-delivery.md.

A *key range* is the part of a segment whose message keys have *bucket hashes* (`hash16`) in one interval.
Each key range has at most one owner. A range moves by a *handover*: it gets a next owner, but stays where it
is until its owner releases it. Plans therefore count a range for its *target*, the owner after any handover.
The target `NOBODY` means that the range must be released, so that it can rejoin its neighbours.

A range of a sealed segment is *drained* when nothing in it is left to read. A range is *readable* when the
ranges with its keys in all ancestors are drained. Only readable ranges have owners. A range's *width* is its
fraction of all possible keys, which stands for its load where nothing better is known.

Example: A owns the only segment when B joins. `rebalance` divides it, and makes B the target of the upper
half. The segment then splits, and B finishes first. `drain` cuts both children at the same hash, and the next
`rebalance` gives their upper halves to B. The lower ones wait for A.

A *disconnected* consumer is still a member, for its grace period. A subscription `shares_segments` if it may
divide them. It is `multi_topic` if its consumers also read other topics.

The parameters named `key` and `keys` are key ranges. The key of a message appears only as its bucket hash.
"""

import heapq
from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import groupby
from typing import NamedTuple

from scalable.domain.keyspace import KEYSPACE_SIZE
from scalable.domain.subscriptions.assignment import NOBODY, Ownership, assign, parent_owners
from scalable.domain.subscriptions.key_ranges import (
    KeyRange,
    by_segment,
    find_blocked_hashes,
    find_overlapping,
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
    """Return weights for a range whose keys are unknown: `total`, spread over evenly spaced hashes."""
    points = min(points, key.size)
    return {key.hashes[0] + key.size * index // points: total / points for index in range(points)}


def divide_work(work: Work, count: int) -> list[list[KeyRange]]:
    """Cut ranges into at most `count` shares of about the same weight. Return the ranges of each share.

    A *hot* hash, which weighs a whole share, gets a share to itself. Those shares come first. A range that
    weighs less than a share stays in one piece, so repeated calls do not grind the ranges down.
    """
    weights: dict[tuple[KeyRange, int], float] = {}
    for key_range in sorted(work):
        for hash16 in sorted(work[key_range]):
            weights[key_range, hash16] = work[key_range][hash16]
    remaining_weight = sum(weights.values())

    # At least one share must be left for the hashes that are not hot.
    hot_shares: list[list[KeyRange]] = []
    hot_hashes: dict[KeyRange, list[int]] = {key_range: [] for key_range in work}
    for key_range, hash16 in heapq.nlargest(count - 1, weights, key=weights.__getitem__):
        share_weight = remaining_weight / (count - len(hot_shares))
        if weights[key_range, hash16] < max(MIN_HOT_MESSAGES, share_weight):
            break
        remaining_weight -= weights.pop((key_range, hash16))
        hot_hashes[key_range].append(hash16)
        hot_shares.append([KeyRange(key_range.segment_id, (hash16, hash16))])

    # Cut the rest into shares, and cut the hot hashes out of those.
    share_starts = _find_share_starts(weights, count - len(hot_shares), remaining_weight)
    other_shares: dict[int, list[KeyRange]] = {}
    for key_range in sorted(work):
        # A range without weight goes to the first share.
        starts_by_index = share_starts.get(key_range) or {0: key_range.hashes[0]}
        pieces = key_range.divide(starts_by_index.values())
        for index, piece in zip(starts_by_index, pieces, strict=True):
            for part in piece.isolate(hot_hashes[key_range]):
                if part.hashes[0] not in hot_hashes[key_range]:
                    other_shares.setdefault(index, []).append(part)

    return [*hot_shares, *other_shares.values()]


def _find_share_starts(
    weights: Mapping[tuple[KeyRange, int], float], count: int, total: float
) -> dict[KeyRange, dict[int, int]]:
    """Return the hashes at which shares begin in each range, by the index of the share.

    The sorted weights are laid end to end, and that line is cut into `count` equal lengths. A hash belongs to
    the share in which its middle lies.
    """
    weights_by_range: dict[KeyRange, dict[int, float]] = {}
    for (key_range, hash16), weight in weights.items():
        weights_by_range.setdefault(key_range, {})[hash16] = weight

    share_weight = total / count
    weight_before = 0.0
    starts_by_range: dict[KeyRange, dict[int, int]] = {}
    for key_range, hash_weights in weights_by_range.items():
        first_hash, _ = key_range.hashes
        range_weight = sum(hash_weights.values())
        if range_weight <= share_weight:  # The range stays in one piece.
            hash_weights = {first_hash: range_weight}

        starts: dict[int, int] = {}
        for hash16, weight in hash_weights.items():
            middle = weight_before + weight / 2
            index = min(int(middle / share_weight), count - 1)
            if index not in starts:
                # A range's first share begins at the range's edge, even if the first hashes have no weight.
                starts[index] = hash16 if starts else first_hash
            weight_before += weight
        starts_by_range[key_range] = starts

    return starts_by_range


def match_helpers(loads: Mapping[str, float], idle: Iterable[str]) -> dict[str, list[str]]:
    """Return the helpers of each busy consumer, by its name.

    Each idle consumer goes to the busy one whose load per consumer is then the largest.
    """
    # This is a heap with the largest share on top. A sorted list is a valid heap.
    shares = sorted((-load, name) for name, load in loads.items() if load)
    if not shares:
        return {}

    helpers: dict[str, list[str]] = {}
    for helper in idle:
        _, name = shares[0]
        helpers.setdefault(name, []).append(helper)
        new_share = loads[name] / (len(helpers[name]) + 1)
        heapq.heapreplace(shares, (-new_share, name))
    return helpers


# Changes to an assignment

MAX_RANGES_PER_CONSUMER = 4
"""Limits the unfinished ranges of each segment."""
MAX_INHERITED_RANGES = 256
"""If a range for each consumer in each child of a split would be more than this, the children start whole."""
MAX_UNFINISHED_ANCESTORS = 4
"""How far hashes may run ahead of work that their consumer could help with."""
MAX_STRAGGLING_HASHES = KEYSPACE_SIZE // 16
"""A segment with no more than these unfinished probably waits for a few hot keys, where nobody can help."""


class _Snapshot(NamedTuple):
    """The assignment at the start of a rebalance. `held` has the sorted ranges whose owners are members."""

    owners: Mapping[KeyRange, str]
    next_owners: Mapping[KeyRange, str]
    held: Sequence[KeyRange]

    def was_held(self, key_range: KeyRange) -> bool:
        """Return whether a member owned any of a range's hashes. The range may have been divided since."""
        return bool(find_overlapping(self.held, key_range))


@dataclass(kw_only=True)
class AssignmentPlan:
    """A subscription's key ranges and their owners, which the methods change in place.

    Attributes:
        layout: The plan's segments and their parents. A plan may have only the segments whose assignment can
            change now.
        consumers: All members, including the disconnected ones.
        connected: The members that may get ranges, in the order in which they joined.
        owned: Every range of the plan, including those without an owner.
        spare_divisions: The number of ranges that may still be added.
        count_free_cursors: Returns a second limit for that. It is expensive, so it is called only before the
            first division.
    """

    layout: Layout
    consumers: frozenset[str]
    connected: Sequence[str]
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
        # A key's hash has two halves: one chooses the segment, and the other the range within it.
        hashes = sum(key_range.size * segments[key_range.segment_id].hash_range.size for key_range in keys)
        return hashes / KEYSPACE_SIZE**2

    def group_by_target(self, keys: Iterable[KeyRange]) -> dict[str, list[KeyRange]]:
        """Return each connected consumer's ranges after the current handovers."""
        groups: dict[str, list[KeyRange]] = {name: [] for name in self.connected}
        for key_range in keys:
            if (target := self.owned[key_range].target) in groups:
                groups[target].append(key_range)
        return groups

    def divide(self, key: KeyRange, parts: Sequence[KeyRange]) -> bool:
        """Replace an unfinished range by its parts. Return False if that is not allowed."""
        if not self.shares_segments or key in self.drained:
            return False
        added_count = len(parts) - 1
        if added_count > 0 and added_count > self._count_spare_divisions():
            return False

        self.spare_divisions -= added_count
        ownership = self.owned.pop(key)
        self.owned |= dict.fromkeys(parts, ownership)
        return True

    def _count_spare_divisions(self) -> int:
        """Return how many ranges the subscription may still add."""
        if self.count_free_cursors:
            self.spare_divisions = min(self.spare_divisions, self.count_free_cursors())
            self.count_free_cursors = None
        return self.spare_divisions

    def move(self, key: KeyRange, target: str) -> None:
        """Start a handover, or assign the range at once if it has no owner."""
        self.owned[key] = self.owned[key].reassigned_to(target, self.consumers)

    def _count_room(self, segment_id: int) -> int:
        """Return how many ranges one segment may still add."""
        range_count = sum(
            1
            for key_range in self.owned
            if key_range.segment_id == segment_id and key_range not in self.drained
        )
        return max(0, MAX_RANGES_PER_CONSUMER * len(self.consumers) - range_count)

    def _distribute(self, key_range: KeyRange, targets: Mapping[KeyRange, str]) -> bool:
        """Move each part of a range to its consumer in `targets`, cutting only where the target changes.

        Return False, and change nothing, if the limits on ranges do not allow the division.
        """
        targets_by_start = {}
        for name, neighbours in groupby(sorted(targets), key=targets.__getitem__):
            first_hash, _ = next(neighbours).hashes
            targets_by_start[first_hash] = name

        parts = key_range.divide(targets_by_start)
        if len(parts) > 1:
            if len(parts) - 1 > self._count_room(key_range.segment_id):
                return False
            if not self.divide(key_range, parts):
                return False

        for part in parts:
            self.move(part, targets_by_start[part.hashes[0]])
        return True

    def share(
        self,
        work: Work,
        owner: str,
        helpers: Sequence[str],
        *,
        kept: int = 1,
        running: KeyRange | None = None,
    ) -> None:
        """Divide an owner's work, and give each helper a share, as far as the limits on ranges allow.

        The owner keeps `kept` shares. If it is `running` a message, it keeps the share with that message's
        hash, because a helper could only wait for that message.
        """
        # Each range is a possible share as it is, and each range that may be added allows one more.
        room = min(self._count_spare_divisions(), *map(self._count_room, by_segment(work)))
        helper_share_count = min(len(helpers), room + len(work) - 1)
        shares = divide_work(work, kept + helper_share_count)
        if running:
            # The share with the running hash comes first.
            shares.sort(key=lambda share: not any(map(running.overlaps, share)))

        # There can be fewer shares than requested. The owner then keeps fewer, to leave one for a helper.
        wanted_count = min(kept, len(shares) - 1)
        count_without_helper = len(shares) - len(helpers)
        own_count = max(1, count_without_helper, wanted_count)

        names = [owner] * own_count + list(helpers)
        targets: dict[KeyRange, str] = {}
        # With fewer shares than names, the last helpers get nothing.
        for share, name in zip(shares, names, strict=False):
            targets |= dict.fromkeys(share, name)

        for key_range in work:
            part_targets = {part: name for part, name in targets.items() if key_range.contains(part)}
            self._distribute(key_range, part_targets)

    def share_evenly(self, keys: Iterable[KeyRange], owner: str, helpers: Sequence[str]) -> None:
        """Like `share`, for ranges whose keys are unknown."""
        work = {
            key_range: spread_evenly(key_range, self.measure_width([key_range]), points=len(helpers) + 1)
            for key_range in keys
        }
        self.share(work, owner, helpers)

    def drain(self, keys: Collection[KeyRange]) -> None:
        """Mark sealed ranges as drained, and let their hashes go on in the descendants without the others.

        A descendant's range is cut between the hashes that still wait for an ancestor and the free ones,
        which thus become readable. The cut is left out if the range has too many unfinished ancestors: a
        consumer that is so far ahead should help with those instead.
        """
        self.drained.update(keys)
        undrained = self.owned.keys() - self.drained
        blocked_hashes = find_blocked_hashes(self.layout, undrained)

        # Other consumers could help with these segments, because more than a few hot keys remain in them.
        shareable_ids = {
            segment_id
            for segment_id, ranges in by_segment(undrained).items()
            if sum(key_range.size for key_range in ranges) > MAX_STRAGGLING_HASHES
        }

        for key_range in sorted(undrained):
            parts = key_range.divide(edge for span in blocked_hashes[key_range.segment_id] for edge in span)
            if len(parts) == 1:
                continue

            unfinished_ancestor_ids = shareable_ids & self.layout.ancestors(key_range.segment_id)
            if len(unfinished_ancestor_ids) > MAX_UNFINISHED_ANCESTORS:
                continue
            if self._inherits_cuts(key_range) and len(parts) - 1 <= self._count_room(key_range.segment_id):
                self.divide(key_range, parts)

    def _inherits_cuts(self, key_range: KeyRange) -> bool:
        """Return whether a range may be divided like its parents. A wide split would make too many parts."""
        parents = map(self.layout.get, self.layout.get(key_range.segment_id).parent_ids)
        return all(len(parent.child_ids) * len(self.consumers) <= MAX_INHERITED_RANGES for parent in parents)

    def rebalance(self) -> None:
        """Give every readable range an owner, and every consumer a range if possible. Idempotent.

        Keys first follow their owners into child segments, and unreadable ranges lose their owners. Whole
        segments are then spread by count, whereas divided ones move only if they have no owner. Finally,
        ranges are divided for the consumers that are still without any.
        """
        before = self._take_snapshot()

        self._cancel_impossible_handovers()
        if self.shares_segments:
            self._inherit()

        readable = self.list_readable()
        self._remove_unreadable_owners(readable)

        movable = self._list_movable(readable)
        if not self.connected:
            self.owned |= {key_range: self.owned[key_range].vacated() for key_range in movable}
            return

        # A subscription that shares segments may have uneven counts on purpose, because its segments differ
        # in load. Leave those counts alone while every range has an owner and every consumer has a range.
        is_settled = self.shares_segments and self._is_fully_assigned(movable)
        if all(key_range.is_whole for key_range in readable) and not is_settled:
            self._balance_counts(movable, before)
        else:
            self._assign_unowned(movable)

        self._divide_for_idle(readable, movable, before)
        self._complete_needless_handovers(before)

    def _take_snapshot(self) -> _Snapshot:
        owners = {}
        next_owners = {}
        for key_range, ownership in self.owned.items():
            if ownership.owner is not None:
                owners[key_range] = ownership.owner
            if ownership.next_owner:
                next_owners[key_range] = ownership.next_owner

        held = sorted(key_range for key_range, name in owners.items() if name in self.consumers)
        return _Snapshot(owners, next_owners, held)

    def _list_movable(self, readable: Iterable[KeyRange]) -> list[KeyRange]:
        """A disconnected consumer keeps its ranges, and a range that waits for a rejoin gets no owner."""
        disconnected = self.consumers.difference(self.connected)
        return [
            key_range
            for key_range in readable
            if self.owned[key_range].owner not in disconnected and self.owned[key_range].target != NOBODY
        ]

    def _divide_for_idle(
        self, readable: Iterable[KeyRange], movable: Sequence[KeyRange], before: _Snapshot
    ) -> None:
        """Divide ranges for the consumers that have none."""
        # There is no need if they probably have work in other topics, or if a rejoin is about to make a range
        # available.
        is_rejoining = any(self.owned[key_range].target == NOBODY for key_range in readable)
        if not self.shares_segments or self.multi_topic or is_rejoining:
            return

        # Sealed ranges go first, because their children wait. But one that already had an owner may be about
        # to drain. Only the balancer, which follows the cursors, can tell.
        sealed = [key_range for key_range in movable if self.is_sealed(key_range)]
        newly_readable = [key_range for key_range in sealed if not before.was_held(key_range)]
        self._share_with_idle(newly_readable if sealed else movable)

    def _complete_needless_handovers(self, before: _Snapshot) -> None:
        """An owner that this rebalance has only just chosen has nothing to finish, so hand over at once."""
        for key_range, ownership in self.owned.items():
            if ownership.next_owner and not before.was_held(key_range):
                self.owned[key_range] = ownership.restarted()

    def _is_fully_assigned(self, ranges: Collection[KeyRange]) -> bool:
        """Return whether each of these ranges has an owner, and each connected consumer gets one of them."""
        if any(self.owned[key_range].owner not in self.consumers for key_range in ranges):
            return False
        return all(self.group_by_target(ranges).values())

    def _remove_unreadable_owners(self, readable: Collection[KeyRange]) -> None:
        """Take the owners from the ranges that are drained, or that must wait for an ancestor."""
        # The owner of a drained range may still send late acknowledgements. The owner of a range that must
        # wait again, as after a seek, may not.
        for key_range in self.owned.keys() - set(readable):
            ownership = self.owned[key_range]
            self.owned[key_range] = (
                ownership.vacated() if key_range in self.drained else ownership.withdrawn()
            )

    def _cancel_impossible_handovers(self) -> None:
        """Cancel the handovers from and to disconnected consumers, and the rejoins that cannot happen."""
        connected = set(self.connected)
        for key_range, ownership in self.owned.items():
            if ownership.owner in self.consumers:
                # `NOBODY` is falsy, so a handover for a rejoin goes on.
                are_both_connected = ownership.owner in connected and ownership.next_owner in connected
                if ownership.next_owner and not are_both_connected:
                    self.owned[key_range] = replace(ownership, next_owner=None)
            elif ownership.next_owner == NOBODY:
                # The range awaits a rejoin, and its owner has released it or left. It goes on waiting only if
                # it has neighbours to join, and if any consumer is connected.
                can_rejoin = connected and not key_range.is_whole
                self.owned[key_range] = (
                    ownership.reassigned_to(NOBODY, ()) if can_rejoin else ownership.withdrawn()
                )

    def _inherit(self) -> None:
        """Give the ranges that have just become readable to those who had their keys in the ancestors.

        The *heir* of a drained range is the consumer that has finished it, or its next owner in a handover.
        """
        heirs: dict[KeyRange, str] = {}
        for name, ranges in self.group_by_target(self.drained).items():
            heirs |= dict.fromkeys(ranges, name)
        if not heirs:
            return

        finished_ranges = by_segment(heirs)
        readable = self.list_readable()
        widths = {name: self.measure_width(ranges) for name, ranges in self.group_by_target(readable).items()}
        unowned = [key_range for key_range in readable if self.owned[key_range].target is None]

        for key_range in unowned:
            proposals = self._propose_heirs(key_range, finished_ranges, heirs)
            if not proposals:
                continue

            # The parents of a merge have the same hashes, so the owners of only one can keep them. Choose the
            # parent whose busiest heir has the least to read.
            targets = min(proposals, key=lambda proposal: max(widths[name] for name in proposal.values()))
            if len(targets) > 1 and not self._inherits_cuts(key_range):
                continue

            if self._distribute(key_range, targets):
                for part, name in targets.items():
                    widths[name] += self.measure_width([part])

    def _propose_heirs(
        self,
        key_range: KeyRange,
        finished_ranges: Mapping[int, Sequence[KeyRange]],
        heirs: Mapping[KeyRange, str],
    ) -> list[dict[KeyRange, str]]:
        """Return the possible owners of a range's parts: one proposal for each suitable ancestor.

        An ancestor is suitable if its `finished_ranges` cover all hashes of the range. Its proposal cuts the
        range as the ancestor was cut, and gives each part to the heir of those hashes.
        """
        proposals = []
        for ancestor_id in sorted(self.layout.ancestors(key_range.segment_id) & finished_ranges.keys()):
            range_in_ancestor = KeyRange(ancestor_id, key_range.hashes)
            earlier_ranges = find_overlapping(finished_ranges[ancestor_id], range_in_ancestor)
            proposal = {key_range.clip(earlier): heirs[earlier] for earlier in earlier_ranges}
            if sum(part.size for part in proposal) == key_range.size:
                proposals.append(proposal)
        return proposals

    def _balance_counts(self, ranges: Sequence[KeyRange], before: _Snapshot) -> None:
        """Give all consumers about as many whole segments. Prefer a segment's next owner, or its parent's."""
        current_owners = dict(before.owners)
        if self.multi_topic:
            # A handover may even out the consumers' totals across topics, although it gains nothing in this
            # one. Count it as done, so that `assign` does not cancel it.
            current_owners |= {
                key_range: name for key_range, name in before.next_owners.items() if name in self.connected
            }

        preferred_owners = parent_owners(self.layout, ranges, before.owners) | dict(before.next_owners)
        for key_range, target in assign(ranges, self.connected, current_owners, preferred_owners).items():
            self.move(key_range, target)

    def _assign_unowned(self, ranges: Sequence[KeyRange]) -> None:
        """Give each range without an owner to its target, or else to the consumer with the least width."""
        groups = self.group_by_target(ranges)
        # Among equals, the oldest member goes first: the newest may be a replica that keeps crashing.
        loads = sorted((self.measure_width(groups[name]), rank, name) for rank, name in enumerate(groups))

        unowned = [key_range for key_range in ranges if self.owned[key_range].owner not in groups]
        # The widest range goes first, so that the narrow ones can even out the rest.
        for key_range in sorted(unowned, key=lambda key_range: -self.measure_width([key_range])):
            name = self.owned[key_range].target
            if name not in groups:
                load, rank, name = loads[0]  # A sorted list is a valid heap.
                heapq.heapreplace(loads, (load + self.measure_width([key_range]), rank, name))
            self.move(key_range, name)

    def _share_with_idle(self, shareable: Iterable[KeyRange]) -> None:
        """Give parts of these ranges to the consumers that neither own a range nor are about to."""
        groups = self.group_by_target(key_range for key_range in shareable if key_range.size > 1)
        working_names = {
            name for ownership in self.owned.values() for name in (ownership.owner, ownership.next_owner)
        }
        widths = {name: self.measure_width(ranges) for name, ranges in groups.items()}
        for name, helpers in match_helpers(widths, sorted(groups.keys() - working_names)).items():
            self.share_evenly(groups[name], name, helpers)


# The pace of a range

WINDOW_SECONDS = 2.0
"""The time over which a pace is measured. Even the cursor of a range without messages can lag by a second."""


class Reading(NamedTuple):
    """A range's cursor at one time.

    Attributes:
        backlog: The offsets that the range has still to pass, including those of the segment's other ranges.
            It leaves out *pending* messages, which are unacknowledged but were passed.
        stable_offset: The end of what consumers may read in the segment.
        has_due_keys: Whether pending messages are ready for the range's owner to take.
    """

    at_seconds: float
    backlog: int
    stable_offset: int
    has_due_keys: bool = False

    @property
    def passed(self) -> int:
        return self.stable_offset - self.backlog


class Pace:
    """The recent readings of a key range under one owner. They span a *window* of `WINDOW_SECONDS`.

    A range also looks behind whenever its owner pauses, or acknowledges on a timer. So `needs_help` says
    whether the range was behind just after its last acknowledgement, however long ago that was.
    """

    def __init__(self, first: Reading) -> None:
        self._readings = deque([first])
        self._lagged_at = first.at_seconds
        """The time of the last reading at which the range needed help, or else of the first reading."""
        self.needs_help = False
        self.sampled_at: float | None = None
        """When the balancer last sampled the range's keys, or None if the next sample need not wait."""

    def add(self, reading: Reading) -> None:
        """Take a reading, and keep just enough earlier ones to span `WINDOW_SECONDS`."""
        has_moved = reading.passed > self._readings[-1].passed or not reading.backlog
        self._readings.append(reading)
        # Drop the oldest reading while the others span a whole window without it.
        while reading.at_seconds - self._readings[1].at_seconds >= WINDOW_SECONDS:
            self._readings.popleft()

        if has_moved:
            # A new owner passes the offsets of other ranges even before its application starts. That looks
            # like an acknowledgement, so judge only once the pace is known.
            self.needs_help = self.is_known and self.is_behind
        if self.needs_help:
            self._lagged_at = reading.at_seconds

    def repeat(self, at_seconds: float) -> None:
        """Record that the last reading was still true at a later time."""
        self.add(self._readings[-1]._replace(at_seconds=at_seconds))

    @property
    def is_known(self) -> bool:
        """Whether `is_behind` can be trusted: the readings span a whole window, or no work is waiting."""
        old = self._readings[0]
        new = self._readings[-1]
        return new.at_seconds - old.at_seconds >= WINDOW_SECONDS or not (new.backlog or new.has_due_keys)

    @property
    def is_behind(self) -> bool:
        """Whether work has waited for a whole window, and will take another."""
        if all(reading.has_due_keys for reading in self._readings):
            return True

        # The cursor has not even passed the messages that were there at the start of the window.
        has_old_messages = self._readings[-1].passed < self._readings[0].stable_offset
        return has_old_messages and self.windows_to_finish > 1

    @property
    def windows_to_finish(self) -> float:
        """How many windows the backlog would take at the speed of the last one."""
        old = self._readings[0]
        new = self._readings[-1]
        return new.backlog / max(1, new.passed - old.passed)

    @property
    def arrival_rate(self) -> float:
        """The messages per second that the whole segment receives."""
        old = self._readings[0]
        new = self._readings[-1]
        return (new.stable_offset - old.stable_offset) / max(WINDOW_SECONDS, new.at_seconds - old.at_seconds)

    @property
    def caught_up_seconds(self) -> float:
        """For how long it has needed no help, or 0 while work waits."""
        return 0 if self.is_behind else self._readings[-1].at_seconds - self._lagged_at
