"""Render a topic's segment DAG as a text tree."""

from collections.abc import Mapping, Sequence
from math import ceil
from typing import TYPE_CHECKING, Any

from rich.text import Text
from rich.tree import Tree

from scalable.domain.keyspace import KEYSPACE_SIZE

if TYPE_CHECKING:
    from scalable.client import Topology
    from scalable.wire.frames import SegmentFrame

BAR_CELLS = 32
MAX_LINES = 200
"""Segments beyond this limit are summarized in one line."""

Loads = Mapping[str, Mapping[str, Any]]


def draw(topology: Topology, *, loads: Loads, active_only: bool) -> Tree:
    """Build the tree. A merged segment appears only under its first parent."""
    tree = Tree(_title(topology))
    if active_only:
        _add_rows(tree, topology.active, loads)
    else:
        _add_descendants(tree, topology, loads)
    return tree


def _title(topology: Topology) -> Text:
    counts = f"{len(topology.active)} active of {len(topology.segments)} segments"
    leader = f"   led by {topology.controller_url}" if topology.controller_url else ""
    return Text(f"epoch {topology.epoch}   {counts}{leader}", style="bold")


def _add_rows(tree: Tree, segments: Sequence[SegmentFrame], loads: Loads) -> None:
    for segment in segments[:MAX_LINES]:
        tree.add(_line(segment, loads))
    _add_rest(tree, len(segments) - MAX_LINES)


def _add_descendants(tree: Tree, topology: Topology, loads: Loads) -> None:
    """Add segments depth first. The walk is iterative because a lineage can be very deep."""
    segments = topology.segments
    roots = [
        segment
        for segment in segments.values()
        if not any(parent in segments for parent in segment.parentIds)
    ]
    stack = [(tree, root) for root in sorted(roots, key=_order, reverse=True)]

    drawn: set[int] = set()
    while stack and len(drawn) < MAX_LINES:
        parent_node, segment = stack.pop()
        if segment.segmentId in drawn:
            continue

        drawn.add(segment.segmentId)
        node = parent_node.add(_line(segment, loads))
        children = [segments[child] for child in segment.childIds if child in segments]
        stack += [(node, child) for child in sorted(children, key=_order, reverse=True)]

    _add_rest(tree, len(segments) - len(drawn))


def _order(segment: SegmentFrame) -> tuple[int, int]:
    return segment.start, segment.segmentId


def _add_rest(tree: Tree, count: int) -> None:
    if count > 0:
        tree.add(Text(f"... and {count} more", style="dim"))


def _line(segment: SegmentFrame, loads: Loads) -> Text:
    is_active = segment.state == "ACTIVE"
    line = Text(f"{segment.segmentId:>4} ", style="bold green" if is_active else "dim")
    line.append(f"{segment.start:04x}-{segment.end:04x} ")
    line.append(_bar(segment), style="green" if is_active else "dim")
    line.append(" active" if is_active else f" sealed at epoch {segment.sealedAtEpoch}")

    if len(segment.parentIds) > 1:
        line.append(f", merged from {', '.join(map(str, segment.parentIds))}", style="dim")
    load = loads.get(str(segment.segmentId))
    if load:
        line.append(f"   {_rates(load)}", style="cyan")
    return line


def _bar(segment: SegmentFrame) -> str:
    """Draw the segment's share of the hash space, at least one cell wide."""
    first = segment.start * BAR_CELLS // KEYSPACE_SIZE
    last = max(first + 1, ceil((segment.end + 1) * BAR_CELLS / KEYSPACE_SIZE))
    return "·" * first + "█" * (last - first) + "·" * (BAR_CELLS - last)


def _rates(load: Mapping[str, Any]) -> str:
    parts = [
        f"{load[name]:,.0f} {unit}"
        for name, unit in (("msgRateIn", "msg/s in"), ("msgRateOut", "msg/s out"))
        if load.get(name)
    ]
    return ", ".join(parts)
