"""Topic layouts and topic lists."""

from bisect import bisect_right
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import islice, pairwise
from typing import Any, Protocol

import crc32c

from scalable.domain import segments as segment_rules
from scalable.domain.errors import (
    BucketCountUnchanged,
    InvalidBucketCount,
    InvalidInitialSegments,
    LayoutCorrupt,
    SegmentNotActive,
    SegmentNotFound,
    SegmentNotPrunable,
    SegmentsNotAdjacent,
    SegmentTooNarrow,
    TooManyBuckets,
    TooManyParts,
)
from scalable.domain.keyspace import (
    FULL_RANGE,
    KEYSPACE_SIZE,
    MAX_HASH,
    MAX_PARTS,
    HashRange,
    covers_keyspace,
)
from scalable.domain.operations import OperationKind
from scalable.domain.segments import (
    NOT_SEALED_EPOCH,
    NOT_SEALED_MS,
    LayoutChange,
    PlannedSegment,
    Segment,
    SegmentState,
    segment_from_json,
)

# Segment DAG


class DagNode(Protocol):
    """A segment's edges in the DAG."""

    @property
    def parent_ids(self) -> tuple[int, ...]:
        """The segments that this one replaced."""

    @property
    def child_ids(self) -> tuple[int, ...]:
        """The segments that replaced this one."""


def ancestors(nodes: Mapping[int, DagNode], segment_id: int) -> frozenset[int]:
    """Return the IDs of a segment's ancestors that are still in `nodes`."""
    return _reachable(nodes, segment_id, lambda node: node.parent_ids)


def descendants(nodes: Mapping[int, DagNode], segment_id: int) -> frozenset[int]:
    """Return the IDs of a segment's descendants."""
    return _reachable(nodes, segment_id, lambda node: node.child_ids)


def _reachable(
    nodes: Mapping[int, DagNode], segment_id: int, neighbours: Callable[[DagNode], Iterable[int]]
) -> frozenset[int]:
    return frozenset(_walk(nodes, neighbours(nodes[segment_id]), neighbours))


def _walk(
    nodes: Mapping[int, DagNode], start: Iterable[int], neighbours: Callable[[DagNode], Iterable[int]]
) -> Iterator[int]:
    """Yield each reachable segment once, including those in `start`."""
    stack = [segment_id for segment_id in start if segment_id in nodes]
    seen = set(stack)
    while stack:
        segment_id = stack.pop()
        yield segment_id
        unseen = [other for other in neighbours(nodes[segment_id]) if other in nodes and other not in seen]
        seen.update(unseen)
        stack.extend(unseen)


def merge_depth(
    nodes: Mapping[int, DagNode], segment_id: int, limit: int | None = None, *, ignored: Container[int] = ()
) -> int:
    """Count the merged segments among a segment and its ancestors (PIP-483, Anti-flip-flop).

    The `ignored` ancestors count as pruned. Stopping at `limit` keeps the traversal short in a deep DAG.
    """

    def parents(node: DagNode) -> list[int]:
        return [parent_id for parent_id in node.parent_ids if parent_id not in ignored]

    merges = (member for member in _walk(nodes, [segment_id], parents) if len(parents(nodes[member])) >= 2)
    return sum(1 for _ in islice(merges, limit))


# Layouts, which PIP-468 calls SegmentLayout
#
# A change is first planned and later applied. The plan fixes the parents and the IDs and ranges of the
# children. It can be applied to a newer layout, as long as its parents are still active.

__all__ = [
    "Layout",
    "LayoutChange",
    "PlannedSegment",
    "Segment",
    "SegmentState",
    "layout_from_json",
    "segment_from_json",
]


@dataclass(frozen=True)
class Layout:
    """All segments of a topic at one epoch. Methods that change the layout return a new one."""

    epoch: int
    next_segment_id: int
    segments: Mapping[int, Segment]

    @classmethod
    def initial(
        cls, count: int, now_ms: int, *, bucket_budget: int = segment_rules.DEFAULT_BUCKET_BUDGET
    ) -> Layout:
        """Create a layout of `count` equally wide segments, or raise InvalidInitialSegments.

        The last segment takes the remainder of the hash space. The segments share `bucket_budget` entry
        buckets.
        """
        if not 1 <= count <= KEYSPACE_SIZE:
            raise InvalidInitialSegments(count=count, limit=KEYSPACE_SIZE)

        splits = segment_rules.initial_splits(bucket_budget, count)
        segments = {
            segment_id: Segment(segment_id, hash_range, created_at_ms=now_ms, entry_bucket_splits=splits)
            for segment_id, hash_range in enumerate(FULL_RANGE.parts(count))
        }
        return cls(0, count, segments)

    # Queries.

    @cached_property
    def active(self) -> tuple[Segment, ...]:
        """The active segments in range order. Together they cover the hash space exactly once."""
        active = (segment for segment in self.segments.values() if segment.is_active)
        return tuple(sorted(active, key=lambda segment: segment.hash_range))

    @cached_property
    def _active_starts(self) -> tuple[int, ...]:
        return tuple(segment.hash_range.start for segment in self.active)

    def find_active(self, hash16: int) -> Segment:
        """Return the active segment that contains a 16-bit hash."""
        return self.active[bisect_right(self._active_starts, hash16) - 1]

    def get(self, segment_id: int) -> Segment:
        """Return a segment, or raise SegmentNotFound."""
        segment = self.segments.get(segment_id)
        if segment is None:
            raise SegmentNotFound(segment_id=segment_id)
        return segment

    def get_active(self, segment_id: int) -> Segment:
        """Return an active segment, or raise SegmentNotFound or SegmentNotActive."""
        segment = self.get(segment_id)
        if not segment.is_active:
            raise SegmentNotActive(segment_id=segment_id, child_ids=list(segment.child_ids))
        return segment

    def ancestors(self, segment_id: int) -> frozenset[int]:
        """Return the IDs of a segment's unpruned ancestors, or raise SegmentNotFound."""
        self.get(segment_id)
        return ancestors(self.segments, segment_id)

    def descendants(self, segment_id: int) -> frozenset[int]:
        """Return the IDs of a segment's descendants, or raise SegmentNotFound."""
        self.get(segment_id)
        return descendants(self.segments, segment_id)

    def merge_depth(self, segment_id: int, limit: int | None = None, *, ignored: Container[int] = ()) -> int:
        """Count the merges in a segment's lineage, up to `limit`, or raise SegmentNotFound."""
        self.get(segment_id)
        return merge_depth(self.segments, segment_id, limit, ignored=ignored)

    # Plans.

    def plan_split(self, segment_id: int, boundaries: Sequence[int] | None = None) -> LayoutChange:
        """Plan a split in which each boundary starts a new child. The default is the midpoint.

        Raises SegmentNotFound, SegmentNotActive, SegmentTooNarrow, TooManyParts or InvalidBoundaries.
        """
        parent = self.get_active(segment_id)
        if parent.hash_range.size == 1:
            raise SegmentTooNarrow(segment_id=segment_id, hash_range=parent.hash_range.hex)

        if boundaries is None:
            ranges: Sequence[HashRange] = parent.hash_range.midpoint_split()
        else:
            _check_parts(len(boundaries) + 1)
            ranges = parent.hash_range.split_at(boundaries)

        splits = segment_rules.child_splits(parent.entry_bucket_splits, len(ranges))
        return self._plan(OperationKind.SPLIT, (segment_id,), ranges, splits)

    def plan_merge(
        self, segment_ids: Sequence[int], *, max_buckets: int = segment_rules.MAX_BUCKETS_PER_SEGMENT
    ) -> LayoutChange:
        """Plan a merge of two or more adjacent segments, listed in any order.

        Raises TooManyParts, SegmentNotFound, SegmentNotActive or SegmentsNotAdjacent.
        """
        _check_parts(len(segment_ids))
        parents = [self.get_active(segment_id) for segment_id in segment_ids]
        ranges = sorted(parent.hash_range for parent in parents)
        has_gaps = any(left.end + 1 != right.start for left, right in pairwise(ranges))
        if len(ranges) < 2 or has_gaps:
            raise SegmentsNotAdjacent(segment_ids=list(segment_ids))

        union = HashRange(ranges[0].start, ranges[-1].end)
        splits = segment_rules.merged_splits((parent.entry_bucket_splits for parent in parents), max_buckets)
        return self._plan(OperationKind.MERGE, tuple(segment_ids), (union,), splits)

    def plan_rebucket(
        self, segment_id: int, bucket_count: int, *, max_buckets: int = segment_rules.MAX_BUCKETS_PER_SEGMENT
    ) -> LayoutChange:
        """Plan a child with the same range and `bucket_count` equally wide entry buckets.

        Raises InvalidBucketCount, SegmentNotFound, SegmentNotActive, BucketCountUnchanged or
        TooManyBuckets.
        """
        if not 1 <= bucket_count <= max_buckets:
            raise InvalidBucketCount(bucket_count=bucket_count, limit=max_buckets)
        parent = self.get_active(segment_id)
        splits = segment_rules.equal_splits(bucket_count)
        if splits == parent.entry_bucket_splits:
            raise BucketCountUnchanged(segment_id=segment_id, bucket_count=bucket_count)

        plan = self._plan(OperationKind.REBUCKET, (segment_id,), (parent.hash_range,), splits)
        self.check_buckets(plan)
        return plan

    def check_buckets(self, plan: LayoutChange, pending: Iterable[LayoutChange] = ()) -> None:
        """Raise TooManyBuckets if `plan` adds entry buckets beyond the per-topic limit.

        The `pending` plans are counted as if they had already been applied.
        """
        added = self._added_buckets(plan)
        count = sum(segment.bucket_count for segment in self.active) + added
        count += sum(map(self._added_buckets, pending))
        if added > 0 and count > segment_rules.MAX_BUCKETS_PER_TOPIC:
            raise TooManyBuckets(count=count, limit=segment_rules.MAX_BUCKETS_PER_TOPIC)

    def _added_buckets(self, plan: LayoutChange) -> int:
        parents = [self.segments[parent_id] for parent_id in plan.parent_ids if parent_id in self.segments]
        before = sum(parent.bucket_count for parent in parents)
        after = sum(segment_rules.bucket_count(child.entry_bucket_splits) for child in plan.children)
        return after - before

    def _plan(
        self,
        kind: OperationKind,
        parent_ids: tuple[int, ...],
        child_ranges: Iterable[HashRange],
        splits: tuple[int, ...],
    ) -> LayoutChange:
        children = (
            PlannedSegment(self.next_segment_id + index, hash_range, splits)
            for index, hash_range in enumerate(child_ranges)
        )
        return LayoutChange(kind, parent_ids, tuple(children))

    # Changes.

    def reserve(self, plan: LayoutChange) -> Layout:
        """Reserve the plan's child IDs so that they are never reused, even if the plan is abandoned."""
        return replace(self, next_segment_id=max(self.next_segment_id, plan.first_free_id))

    def apply(self, plan: LayoutChange, now_ms: int) -> Layout:
        """Seal the plan's parents, add its children and increment the epoch.

        Raises SegmentNotFound or SegmentNotActive if a parent is no longer active, and LayoutCorrupt if
        the children reuse an ID or do not match the parents' ranges.
        """
        parents = [self.get_active(parent_id) for parent_id in plan.parent_ids]
        self._check_fit(plan, parents)

        epoch = self.epoch + 1
        changed = {
            parent.segment_id: parent.sealed(child_ids=plan.child_ids, epoch=epoch, now_ms=now_ms)
            for parent in parents
        }
        for child in plan.children:
            changed[child.segment_id] = Segment(
                child.segment_id,
                child.hash_range,
                parent_ids=plan.parent_ids,
                created_epoch=epoch,
                created_at_ms=now_ms,
                entry_bucket_splits=child.entry_bucket_splits,
            )

        reserved = self.reserve(plan)
        return replace(reserved, epoch=epoch, segments={**self.segments, **changed})

    def _check_fit(self, plan: LayoutChange, parents: Sequence[Segment]) -> None:
        used_ids = [child_id for child_id in plan.child_ids if child_id in self.segments]
        if used_ids:
            raise LayoutCorrupt(problem=f"the planned child IDs {used_ids} are already in use")

        parent_hashes = sum(parent.hash_range.size for parent in parents)
        child_hashes = sum(child.hash_range.size for child in plan.children)
        is_covered = all(_covers(parents, child.hash_range) for child in plan.children)
        if parent_hashes != child_hashes or not is_covered:
            raise LayoutCorrupt(problem="the planned children do not cover exactly their parents' range")

    def prune(self, *segment_ids: int) -> Layout:
        """Remove sealed segments in this order. Each increments the epoch.

        Parents must be pruned first. Otherwise, consumers of a segment's descendants would stop waiting
        for them. Raises SegmentNotFound or SegmentNotPrunable.
        """
        segments = dict(self.segments)
        for segment_id in segment_ids:
            if (segment := segments.pop(segment_id, None)) is None:
                raise SegmentNotFound(segment_id=segment_id)
            if segment.is_active:
                raise SegmentNotPrunable(segment_id=segment_id, problem="it is active")
            if segment.parent_ids:
                problem = f"its parents {list(segment.parent_ids)} have not been pruned"
                raise SegmentNotPrunable(segment_id=segment_id, problem=problem)

            for child_id in segment.child_ids:
                segments[child_id] = segments[child_id].without_parent(segment_id)

        return replace(self, epoch=self.epoch + len(segment_ids), segments=segments)

    def check(self) -> None:
        """Raise LayoutCorrupt if the layout violates an invariant."""
        problem = find_violation(self.segments, epoch=self.epoch, next_segment_id=self.next_segment_id)
        if problem:
            raise LayoutCorrupt(problem=problem)

    def to_json(self) -> dict[str, Any]:
        """Return the JSON form defined in PIP-468, Metadata Store Schema."""
        segments = {
            str(segment_id): self.segments[segment_id].to_json() for segment_id in sorted(self.segments)
        }
        return {"epoch": self.epoch, "nextSegmentId": self.next_segment_id, "segments": segments}


def _check_parts(count: int) -> None:
    if count > MAX_PARTS:
        raise TooManyParts(count=count, limit=MAX_PARTS)


def _covers(parents: Sequence[Segment], hash_range: HashRange) -> bool:
    """Return whether the parents cover all of `hash_range`."""
    shared = (parent.hash_range.intersection(hash_range) for parent in parents)
    return sum(part.size for part in shared if part) == hash_range.size


def layout_from_json(body: Mapping[str, Any]) -> Layout:
    """Parse the output of `Layout.to_json`, ignoring unknown fields."""
    segments = {int(key): segment_from_json(value) for key, value in body["segments"].items()}
    return Layout(int(body["epoch"]), int(body["nextSegmentId"]), segments)


def find_violation(segments: Mapping[int, Segment], *, epoch: int, next_segment_id: int) -> str | None:
    """Describe the first violated layout invariant, or return None."""
    active = sorted(segment.hash_range for segment in segments.values() if segment.is_active)
    if not covers_keyspace(active):
        return "the active segments do not cover the hash space exactly once"

    for segment_id, segment in segments.items():
        if problem := next(_problems(segments, segment, epoch), None):
            return f"segment {segment_id}: {problem}"
        if segment_id != segment.segment_id or not 0 <= segment_id < next_segment_id:
            return f"segment {segment_id}: its ID does not match its key or was never allocated"
    return None


def _problems(segments: Mapping[int, Segment], segment: Segment, epoch: int) -> Iterator[str]:
    if not 0 <= segment.created_epoch <= epoch:
        yield "it was created in the future"
    starts = (0, *segment.entry_bucket_splits)
    if starts[-1] > MAX_HASH or any(after <= before for before, after in pairwise(starts)):
        yield "its entry buckets are out of order or outside the hash space"

    if segment.is_active:
        yield from _active_problems(segment)
    else:
        yield from _sealed_problems(segment, epoch)

    for parent_id in segment.parent_ids:
        yield from _parent_problems(segment, segments.get(parent_id))
    for child_id in segment.child_ids:
        child = segments.get(child_id)
        if child is None or segment.segment_id not in child.parent_ids:
            yield f"its child {child_id} does not list it as a parent"


def _active_problems(segment: Segment) -> Iterator[str]:
    if segment.child_ids or segment.sealed_epoch != NOT_SEALED_EPOCH or segment.sealed_at_ms != NOT_SEALED_MS:
        yield "it is active but has children or a seal time"


def _sealed_problems(segment: Segment, epoch: int) -> Iterator[str]:
    if not segment.created_epoch < segment.sealed_epoch <= epoch or segment.sealed_at_ms < 0:
        yield "its seal epoch or seal time is out of range"
    if not segment.child_ids:
        yield "it is sealed but has no children"


def _parent_problems(segment: Segment, parent: Segment | None) -> Iterator[str]:
    if parent is None or segment.segment_id not in parent.child_ids:
        yield "a parent does not list it as a child"
    elif parent.is_active:
        yield f"its parent {parent.segment_id} is active"
    elif parent.sealed_epoch != segment.created_epoch or parent.segment_id >= segment.segment_id:
        yield f"it was not created when its parent {parent.segment_id} was sealed"
    elif not parent.hash_range.overlaps(segment.hash_range):
        yield f"it does not overlap its parent {parent.segment_id}"


# Topic lists for namespace watches
#
# A list records each topic's incarnation, so a diff detects a topic that was deleted and recreated.

TopicIncarnations = Mapping[str, int]
"""Incarnations by full topic name (`topic://tenant/namespace/name`)."""


@dataclass(frozen=True, slots=True)
class TopicListDiff:
    """The changes between two topic lists. Apply `removed` before `added`."""

    removed: tuple[str, ...] = ()
    added: tuple[str, ...] = ()

    def __bool__(self) -> bool:
        return bool(self.removed or self.added)


def diff_topic_lists(before: TopicIncarnations, after: TopicIncarnations) -> TopicListDiff:
    """Return the changes sorted by name. A recreated topic is both removed and added."""
    return TopicListDiff(
        removed=tuple(sorted(name for name, incarnation in before.items() if after.get(name) != incarnation)),
        added=tuple(sorted(name for name, incarnation in after.items() if before.get(name) != incarnation)),
    )


def matches_filters(properties: Mapping[str, str], filters: Mapping[str, str]) -> bool:
    """Return whether `properties` contains every key and value in `filters`."""
    return all(properties.get(key) == value for key, value in filters.items())


def hash_topic_list(names: Iterable[str]) -> str:
    """Hash full topic names in the same way as Pulsar's TopicList.

    The names are sorted by UTF-16 code unit, joined with commas and encoded as UTF-8. The result is their
    CRC-32C in little-endian byte order, as eight lowercase hex digits.
    """
    ordered = sorted(names, key=_utf16_order)
    checksum: int = crc32c.crc32c(",".join(ordered).encode())
    return checksum.to_bytes(4, "little").hex()


def _utf16_order(name: str) -> bytes:
    return name.encode("utf-16-be")
