"""Choose the node that serves each segment's stream reads, by rendezvous hashing with quotas.

Hashing keeps most segments in place when nodes or segments change. The quotas make the result even, which
hashing alone does not achieve for a few dozen segments.
"""

import math
from collections import Counter
from collections.abc import Collection, Mapping, Sequence

from scalable.domain.keyspace import key_hash
from scalable.domain.topics.segment import Segment


def place_segments(segments: Collection[Segment], nodes: Collection[str], *, seed: int) -> dict[int, str]:
    """Return the node of each segment id, or nothing if there are no nodes.

    The nodes' numbers of active segments differ by at most one. Segments of similar width are divided
    separately, so that no node collects the wide ones. Use a different `seed` for each topic.
    """
    if len(nodes) <= 1:
        return {segment.segment_id: node for node in nodes for segment in segments}
    sealed = [segment for segment in segments if not segment.is_active]
    placement = _fill(sealed, dict.fromkeys(nodes, math.ceil(len(sealed) / len(nodes))), seed)
    counts, widths = Counter[str](), Counter[str]()
    for width, group in _group_active_by_width(segments):
        share, extra = divmod(len(group), len(nodes))
        ranked = sorted(
            nodes, key=lambda node: (counts[node], widths[node], key_hash(f"{node} {seed}"), node)
        )
        quotas = {node: share + (rank < extra) for rank, node in enumerate(ranked)}
        placement |= _fill(group, quotas, seed)
        counts.update(quotas)
        widths.update({node: quota * width for node, quota in quotas.items()})
    return placement


def _group_active_by_width(segments: Collection[Segment]) -> list[tuple[int, list[Segment]]]:
    """Group by the power of two that is nearest to the width of the hash range, widest first."""
    groups: dict[int, list[Segment]] = {}
    for segment in segments:
        if segment.is_active:
            width = segment.hash_range.end - segment.hash_range.start + 1
            groups.setdefault(1 << round(math.log2(width)), []).append(segment)
    return sorted(groups.items(), reverse=True)


def _fill(segments: Sequence[Segment], quotas: Mapping[str, int], seed: int) -> dict[int, str]:
    """Accept pairs of a segment and a node in the order of their hashes, while the node's quota lasts."""
    pairs = sorted(
        (key_hash(f"{node} {seed} {segment.segment_id}"), segment.segment_id, node)
        for segment in segments
        for node in quotas
    )
    free = dict(quotas)
    placement: dict[int, str] = {}
    for _, segment_id, node in pairs:
        if free[node] and segment_id not in placement:
            placement[segment_id] = node
            free[node] -= 1
    return placement
