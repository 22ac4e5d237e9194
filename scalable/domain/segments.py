"""Segments, their entry buckets and the nodes that serve them."""

import math
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Any

from scalable.domain.keyspace import KEYSPACE_SIZE, HashRange, key_hash
from scalable.domain.operations import OperationKind

# Entry buckets (PIP-486)
#
# Entry buckets partition a segment by the low 16 bits of the key hash, so that several consumers can share it
# and still preserve per-key order. A list of *splits* contains the start hash of every bucket except the
# first. An empty list means a single bucket.

DEFAULT_BUCKET_BUDGET = 1
"""The number of buckets that a topic's initial segments share. Each segment gets at least one."""
MAX_BUCKETS_PER_SEGMENT = 1_024
"""Equal to the maximum number of sub-blocks in a batch."""
MAX_BUCKETS_PER_TOPIC = 4_096
"""Bounds the cost of a rebalance, which processes every bucket whenever a consumer joins or leaves."""


def equal_splits(count: int) -> tuple[int, ...]:
    """Return the splits for `count` buckets of equal width."""
    count = min(count, KEYSPACE_SIZE)
    return tuple(index * KEYSPACE_SIZE // count for index in range(1, count))


def initial_splits(budget: int, segments: int) -> tuple[int, ...]:
    """Return the splits for each initial segment of a topic, dividing `budget` buckets among them."""
    return equal_splits(max(1, budget // segments))


def child_splits(parent_splits: Sequence[int], children: int) -> tuple[int, ...]:
    """Return the splits for each child of a split, dividing the parent's bucket count among them."""
    return equal_splits(max(1, bucket_count(parent_splits) // children))


def merged_splits(parents: Iterable[Sequence[int]], limit: int) -> tuple[int, ...]:
    """Return the splits for a merged segment, which gets its parents' total bucket count up to `limit`."""
    return equal_splits(min(limit, sum(bucket_count(splits) for splits in parents)))


def bucket_count(entry_bucket_splits: Sequence[int]) -> int:
    return len(entry_bucket_splits) + 1


# Segments

NOT_SEALED_EPOCH = 0
NOT_SEALED_MS = -1


class SegmentState(StrEnum):
    """A segment accepts writes while it is ACTIVE and is read-only once it is SEALED."""

    ACTIVE = "ACTIVE"
    SEALED = "SEALED"


@dataclass(frozen=True, slots=True)
class Segment:
    """A node of the segment DAG. While it is active, `sealed_epoch` is 0 and `sealed_at_ms` is -1."""

    segment_id: int
    hash_range: HashRange
    state: SegmentState = SegmentState.ACTIVE
    parent_ids: tuple[int, ...] = ()
    child_ids: tuple[int, ...] = ()
    created_epoch: int = 0
    sealed_epoch: int = NOT_SEALED_EPOCH
    created_at_ms: int = 0
    sealed_at_ms: int = NOT_SEALED_MS
    entry_bucket_splits: tuple[int, ...] = ()

    @property
    def is_active(self) -> bool:
        return self.state is SegmentState.ACTIVE

    @property
    def bucket_count(self) -> int:
        return bucket_count(self.entry_bucket_splits)

    def sealed(self, *, child_ids: tuple[int, ...], epoch: int, now_ms: int) -> Segment:
        """Return a sealed copy of the segment with the specified children."""
        return replace(
            self, state=SegmentState.SEALED, child_ids=child_ids, sealed_epoch=epoch, sealed_at_ms=now_ms
        )

    def without_parent(self, parent_id: int) -> Segment:
        return replace(self, parent_ids=tuple(other for other in self.parent_ids if other != parent_id))

    def to_json(self) -> dict[str, Any]:
        """Return the JSON form, with the field names of PIP-468's SegmentInfo."""
        return {
            "segmentId": self.segment_id,
            "hashRange": {"start": self.hash_range.start, "end": self.hash_range.end},
            "state": self.state.value,
            "parentIds": list(self.parent_ids),
            "childIds": list(self.child_ids),
            "createdAtEpoch": self.created_epoch,
            "sealedAtEpoch": self.sealed_epoch,
            "createdAtMs": self.created_at_ms,
            "sealedAtMs": self.sealed_at_ms,
            "entryBucketSplits": list(self.entry_bucket_splits),
        }


def segment_from_json(body: Mapping[str, Any]) -> Segment:
    """Parse the output of `Segment.to_json`, ignoring unknown fields."""
    return Segment(
        segment_id=int(body["segmentId"]),
        hash_range=HashRange(int(body["hashRange"]["start"]), int(body["hashRange"]["end"])),
        state=SegmentState(body["state"]),
        parent_ids=tuple(body["parentIds"]),
        child_ids=tuple(body["childIds"]),
        created_epoch=int(body["createdAtEpoch"]),
        sealed_epoch=int(body["sealedAtEpoch"]),
        created_at_ms=int(body["createdAtMs"]),
        sealed_at_ms=int(body["sealedAtMs"]),
        entry_bucket_splits=tuple(body.get("entryBucketSplits", ())),
    )


@dataclass(frozen=True, slots=True)
class PlannedSegment:
    """A child segment that a layout change will create."""

    segment_id: int
    hash_range: HashRange
    entry_bucket_splits: tuple[int, ...] = ()

    def to_json(self) -> dict[str, Any]:
        return {
            "segmentId": self.segment_id,
            "hashRange": {"start": self.hash_range.start, "end": self.hash_range.end},
            "entryBucketSplits": list(self.entry_bucket_splits),
        }

    @classmethod
    def from_json(cls, body: Mapping[str, Any]) -> PlannedSegment:
        hash_range = HashRange(int(body["hashRange"]["start"]), int(body["hashRange"]["end"]))
        return cls(int(body["segmentId"]), hash_range, tuple(body.get("entryBucketSplits", ())))


@dataclass(frozen=True, slots=True)
class LayoutChange:
    """The plan for a split, merge or rebucket. `parent_ids` are in request order."""

    kind: OperationKind
    parent_ids: tuple[int, ...]
    children: tuple[PlannedSegment, ...]

    @property
    def child_ids(self) -> tuple[int, ...]:
        """The IDs of the children in range order."""
        return tuple(child.segment_id for child in self.children)

    @property
    def first_free_id(self) -> int:
        """The lowest ID above all of the children's IDs."""
        return max(self.child_ids) + 1

    def same_request_as(self, other: LayoutChange) -> bool:
        """Return whether two plans have the same effect, ignoring child IDs and parent order."""
        return self._effect() == other._effect()

    def _effect(self) -> tuple[OperationKind, frozenset[int], tuple[tuple[HashRange, tuple[int, ...]], ...]]:
        children = tuple((child.hash_range, child.entry_bucket_splits) for child in self.children)
        return self.kind, frozenset(self.parent_ids), children

    def to_json(self) -> dict[str, Any]:
        """Return the JSON form that is stored with the operation and returned by the REST API."""
        children = [child.to_json() for child in self.children]
        return {"kind": self.kind.value, "parentIds": list(self.parent_ids), "children": children}

    @classmethod
    def from_json(cls, body: Mapping[str, Any]) -> LayoutChange:
        children = (PlannedSegment.from_json(child) for child in body["children"])
        return cls(OperationKind(body["kind"]), tuple(body["parentIds"]), tuple(children))


# Placement
#
# Rendezvous hashing with quotas chooses the node that serves each segment's stream reads.
#
# Hashing keeps most segments in place when nodes or segments change. The quotas make the result even, which
# hashing alone does not achieve for a few dozen segments.


def home_node(nodes: Collection[str], *, seed: int) -> str:
    """Return the node that a topic prefers. A new node becomes the home of an equal share of the topics."""
    return min(nodes, key=lambda node: _rank(node, seed))


def _rank(node: str, seed: int) -> tuple[int, str]:
    return key_hash(f"{node} {seed}"), node


def place_segments(
    segments: Collection[Segment], nodes: Collection[str], *, seed: int, leader: str | None = None
) -> dict[int, str]:
    """Return the node of each segment id, or nothing if there are no nodes.

    The nodes' numbers of active segments differ by at most one. Segments of similar width are divided
    separately, so that no node collects the wide ones. Use a different `seed` for each topic.

    The topic's `leader`, or else its home, wins a tie for an extra segment. A single segment is thus there.

    A sealed segment has no quota, so its node does not depend on the others. Pass all active segments, and
    only the sealed ones of interest.
    """
    if len(nodes) <= 1:
        return {segment.segment_id: node for node in nodes for segment in segments}

    sealed = [segment for segment in segments if not segment.is_active]
    placement = _fill(sealed, dict.fromkeys(nodes, len(sealed)), seed)

    segment_counts = Counter[str]()
    hash_counts = Counter[str]()
    for width, group in _group_active_by_width(segments):
        # If the group does not divide evenly, the nodes with the least so far get one more segment.
        share, remainder = divmod(len(group), len(nodes))
        least_first = sorted(
            nodes,
            key=lambda node: (segment_counts[node], hash_counts[node], node != leader, _rank(node, seed)),
        )
        quotas = {node: share + 1 if rank < remainder else share for rank, node in enumerate(least_first)}

        placement |= _fill(group, quotas, seed)
        segment_counts.update(quotas)
        hash_counts.update({node: quota * width for node, quota in quotas.items()})
    return placement


def _group_active_by_width(segments: Collection[Segment]) -> list[tuple[int, list[Segment]]]:
    """Group by the power of two that is nearest to the width of the hash range, widest first."""
    groups: dict[int, list[Segment]] = {}
    for segment in segments:
        if segment.is_active:
            nearest_power = 1 << round(math.log2(segment.hash_range.size))
            groups.setdefault(nearest_power, []).append(segment)
    return sorted(groups.items(), reverse=True)


def _fill(segments: Sequence[Segment], quotas: Mapping[str, int], seed: int) -> dict[int, str]:
    """Accept pairs of a segment and a node in the order of their hashes, while the node's quota lasts."""
    pairs = sorted(
        (key_hash(f"{node} {seed} {segment.segment_id}"), segment.segment_id, node)
        for segment in segments
        for node in quotas
    )

    remaining_quotas = dict(quotas)
    placement: dict[int, str] = {}
    for _, segment_id, node in pairs:
        if remaining_quotas[node] and segment_id not in placement:
            placement[segment_id] = node
            remaining_quotas[node] -= 1
    return placement
