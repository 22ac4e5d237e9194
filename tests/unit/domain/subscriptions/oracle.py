"""A slow but plainly correct reference for the assignment."""

from collections import Counter
from collections.abc import Mapping, Sequence

from scalable.domain.subscriptions.assignment import KeyT


def fewest_moves(segment_ids: Sequence[KeyT], consumers: Sequence[str], before: Mapping[KeyT, str]) -> int:
    """Return the minimum number of ownership changes that a balanced assignment needs."""
    base, remainder = divmod(len(segment_ids), len(consumers))
    held = Counter(before[key] for key in segment_ids if before.get(key) in consumers)
    descending = sorted(held.values(), reverse=True)
    kept = sum(min(count, base + (rank < remainder)) for rank, count in enumerate(descending))
    return sum(descending) - kept
