"""Detect flapping: a merge that reverts a recent split, or a split that reverts a recent merge."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from itertools import pairwise
from typing import Protocol

from scalable.domain.autoscale.decision import Action, Merge, Rebucket, Split
from scalable.domain.topics.layout import Layout
from scalable.domain.topics.segment import Segment

Parents = Mapping[int, Collection[int]]


class SealedSegment(Protocol):
    """A sealed segment, possibly pruned. Children no longer list a pruned segment as their parent."""

    @property
    def segment_id(self) -> int:
        """The segment's ID."""

    @property
    def child_ids(self) -> Collection[int]:
        """The IDs of all of its children."""

    @property
    def created_at_ms(self) -> int:
        """The creation time in Unix milliseconds."""

    @property
    def sealed_at_ms(self) -> int:
        """The seal time in Unix milliseconds."""


def merged_for_ms(segments: Iterable[Segment], past: Iterable[SealedSegment]) -> dict[int, int]:
    """Return how long each merge lasted before a split reverted it, keyed by the IDs of the split's
    children.

    `past` contains the known parents and grandparents of `segments`.
    """
    sealed = {ancestor.segment_id: ancestor for ancestor in past}
    parents: dict[int, set[int]] = defaultdict(set)
    for ancestor in sealed.values():
        for child_id in ancestor.child_ids:
            parents[child_id].add(ancestor.segment_id)
    lifetimes_ms: dict[int, int] = {}
    for segment in segments:
        for parent_id in parents[segment.segment_id]:
            parent = sealed[parent_id]
            if len(parent.child_ids) > 1 and len(parents[parent_id]) > 1:
                lifetimes_ms[segment.segment_id] = parent.sealed_at_ms - parent.created_at_ms
    return lifetimes_ms


def undoes(layout: Layout, action: Action, parents: Parents, *, now_ms: int, window_ms: int) -> bool:
    """Return whether an action reverts a split or merge from the last `window_ms`.

    A merge reverts a split if it joins two of its children. A split reverts a merge if it divides the
    merged segment. Rebuckets never count. `parents` must include pruned parents, because a drained parent
    can be pruned within seconds.
    """
    young = {segment.segment_id for segment in recent(layout, action, now_ms=now_ms, window_ms=window_ms)}
    match action:
        case Merge(segment_ids):
            return any(young >= {*pair} and _are_siblings(*pair, parents) for pair in pairwise(segment_ids))
        case Split(segment_id):
            return segment_id in young and len(parents[segment_id]) > 1
        case _:
            return False


def recent(layout: Layout, action: Action, *, now_ms: int, window_ms: int) -> list[Segment]:
    """Return the segments of a split or merge that were created in the last `window_ms`."""
    if isinstance(action, Rebucket):
        return []
    segments = (layout.segments[key] for key in action.segment_ids)
    return [segment for segment in segments if now_ms - segment.created_at_ms < window_ms]


def _are_siblings(left: int, right: int, parents: Parents) -> bool:
    left_parents, right_parents = set(parents[left]), set(parents[right])
    return len(left_parents) == 1 and left_parents == right_parents
