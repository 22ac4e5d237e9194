"""Traversal of the segment DAG."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from itertools import islice
from typing import Protocol


class Node(Protocol):
    """A segment's edges in the DAG."""

    @property
    def parent_ids(self) -> tuple[int, ...]:
        """The segments that this one replaced."""

    @property
    def child_ids(self) -> tuple[int, ...]:
        """The segments that replaced this one."""


def ancestors(nodes: Mapping[int, Node], segment_id: int) -> frozenset[int]:
    """Return the IDs of a segment's ancestors that are still in `nodes`."""
    return _reachable(nodes, segment_id, lambda node: node.parent_ids)


def descendants(nodes: Mapping[int, Node], segment_id: int) -> frozenset[int]:
    """Return the IDs of a segment's descendants."""
    return _reachable(nodes, segment_id, lambda node: node.child_ids)


def _reachable(
    nodes: Mapping[int, Node], segment_id: int, neighbours: Callable[[Node], Iterable[int]]
) -> frozenset[int]:
    return frozenset(_walk(nodes, neighbours(nodes[segment_id]), neighbours))


def _walk(
    nodes: Mapping[int, Node], start: Iterable[int], neighbours: Callable[[Node], Iterable[int]]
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
    nodes: Mapping[int, Node], segment_id: int, limit: int | None = None, *, ignored: Container[int] = ()
) -> int:
    """Count the merged segments among a segment and its ancestors (PIP-483, Anti-flip-flop).

    The `ignored` ancestors count as pruned. Stopping at `limit` keeps the traversal short in a deep DAG.
    """

    def parents(node: Node) -> list[int]:
        return [key for key in node.parent_ids if key not in ignored]

    merges = (member for member in _walk(nodes, [segment_id], parents) if len(parents(nodes[member])) >= 2)
    return sum(1 for _ in islice(merges, limit))
