"""Decide when messages and sealed segments may be deleted."""

from collections.abc import Callable
from dataclasses import dataclass
from enum import StrEnum
from typing import Generic, Literal, NamedTuple, TypeVar

from scalable.domain.segments import Segment
from scalable.domain.topics import Layout

# Expiry and inherited settings

Value = TypeVar("Value")

INFINITE_RETENTION_SECONDS = -1
"""The retention value that disables deletion."""


class SettingSource(StrEnum):
    """The level that provides a setting."""

    TOPIC = "topic"
    NAMESPACE = "namespace"
    DEFAULT = "default"


@dataclass(frozen=True, slots=True)
class Resolved(Generic[Value]):
    """The effective value of a setting and its source."""

    value: Value
    source: SettingSource


def resolve(topic: Value | None, namespace: Value | None, default: Value) -> Resolved[Value]:
    """Return the first of `topic`, `namespace` and `default` that is not None."""
    if topic is not None:
        return Resolved(topic, SettingSource.TOPIC)
    if namespace is not None:
        return Resolved(namespace, SettingSource.NAMESPACE)
    return Resolved(default, SettingSource.DEFAULT)


def is_past_retention(retention_seconds: float, *, since_ms: int, now_ms: int) -> bool:
    """Return whether at least `retention_seconds` have passed since `since_ms`.

    A retention of 0 expires immediately, and -1 never expires.
    """
    if retention_seconds < 0:
        return False
    return now_ms - since_ms >= retention_seconds * 1000


# Pruning

MAX_PAUSE_INTERVALS = 16
"""The maximum number of intervals between two sweeps of an idle topic."""
SHARE_OF_RETENTION = 0.1
"""Limits the pause between two sweeps of a topic to this fraction of its retention period."""


class Keeper(NamedTuple):
    """What keeps sealed segments from being pruned. With `sweep`, nothing does, and they wait for one."""

    reason: Literal["retention", "subscription", "job", "dead_letters", "transaction", "sweep"]
    segment_id: int | None = None
    subscription: str | None = None
    is_replicated: bool = False


def find_prunable(layout: Layout, can_prune: Callable[[Segment], bool]) -> list[int]:
    """Return the sealed segments that satisfy `can_prune` with all their ancestors, parents first."""
    prunable_ids: set[int] = set()
    for segment_id, segment in sorted(layout.segments.items()):  # Parents have lower ids than their children.
        if not segment.is_active and prunable_ids.issuperset(segment.parent_ids) and can_prune(segment):
            prunable_ids.add(segment_id)
    return sorted(prunable_ids)


def pause_seconds(*, idle_sweeps: int, interval_seconds: float, retention_seconds: int) -> float:
    """Return the delay before the next sweep. It doubles with each consecutive sweep that found no work."""
    max_seconds = interval_seconds * MAX_PAUSE_INTERVALS
    if retention_seconds > 0:
        max_seconds = min(max_seconds, max(interval_seconds, retention_seconds * SHARE_OF_RETENTION))
    return min(interval_seconds * 2.0 ** min(idle_sweeps, MAX_PAUSE_INTERVALS), max_seconds)
