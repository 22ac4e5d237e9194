"""Segments and planned layout changes."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Any

from scalable.domain.keyspace import HashRange
from scalable.domain.topics.buckets import bucket_count
from scalable.domain.topics.operations import OperationKind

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
