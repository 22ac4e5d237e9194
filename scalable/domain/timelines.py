"""Decide whether a rollback of the database lost something that a client has seen.

A timeline is one uninterrupted run of the database. Counters are the values of a topic that never decrease,
such as end offsets and the epoch. See docs/design/timelines.md.
"""

from collections.abc import Mapping

Counters = Mapping[str, int]


def offset_counters(positions: Mapping[int, int]) -> dict[str, int]:
    """Return the counters that a topic must have reached for these offsets, by segment id, to exist."""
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
    """Describe the first observed counter that did not survive its timeline, or return None.

    `kept` holds the counters at the end of that timeline. A counter that is missing there belongs to a
    deleted segment or subscription, unless it exists now: then its id has been reused.
    """
    for name, value in observed.items():
        if name in kept and value > kept[name]:
            return f"{name} went back from at least {value} to {kept[name]}"
        if name not in kept and name in current:
            return f"{name} now refers to different data"
    return None
