"""Decide whether a rollback of the database lost something that a client has seen.

A timeline is one uninterrupted run of the database. Counters are the values of a topic that never decrease,
such as end offsets and the epoch. See docs/design/timelines.md.
"""

from collections.abc import Mapping

Counters = Mapping[str, int]


def offset_counters(positions: Mapping[int, int]) -> dict[str, int]:
    """Convert offsets by segment id to counters, including the number of segments that they imply."""
    offsets = {f"offset:{segment_id}": offset for segment_id, offset in positions.items()}
    return {**offsets, "segments": max(positions, default=-1) + 1}


def counter_offsets(counters: Counters) -> dict[int, int]:
    """Return the offsets among the counters, by segment id."""
    return {
        int(name.removeprefix("offset:")): value
        for name, value in counters.items()
        if name.startswith("offset:")
    }


def find_loss(observed: Counters, *, kept: Counters, current: Counters) -> str | None:
    """Describe the first counter that a client has seen but the database has lost, or return None.

    `observed` holds the client's values, and `kept` the database's values when the client's timeline
    ended. A counter missing from `kept` belongs to a deleted segment or subscription, which is not a loss.
    If it is in `current` nevertheless, its id has been reused for different data.
    """
    for name, value in observed.items():
        if name in kept and value > kept[name]:
            return f"{name} went back from at least {value} to {kept[name]}"
        if name not in kept and name in current:
            return f"{name} now refers to different data"
    return None
