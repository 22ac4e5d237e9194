"""Estimate the effect of a layout change on segment load and consumer assignments."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from scalable.domain.keyspace import HashRange
from scalable.domain.load.rates import SegmentRates
from scalable.domain.subscriptions.assignment import (
    BucketKey,
    assign,
    assignable,
    assignment_units,
    parent_owners,
)
from scalable.domain.topics.layout import Layout


class Reassignment(NamedTuple):
    """A segment or entry bucket that would change owner. `before` is None if it has no owner."""

    key: BucketKey
    before: str | None
    after: str


def estimate_share(child: HashRange, parent: HashRange, parts: Sequence[float]) -> float:
    """Estimate the fraction of the parent's traffic that falls into the child's range.

    `parts` is a histogram over equal parts of the parent's range. If it is empty or all zero, traffic is
    assumed to be uniform.
    """
    size = parent.size
    first, end = max(child.start - parent.start, 0), min(child.end + 1 - parent.start, size)
    if first >= end:
        return 0.0
    if end - first == size or (total := sum(parts)) <= 0:
        return (end - first) / size
    inside = _load_below(parts, end * len(parts) / size) - _load_below(parts, first * len(parts) / size)
    return min(1.0, max(0.0, inside / total))


def _load_below(parts: Sequence[float], position: float) -> float:
    """Return the load of a histogram up to a fractional index."""
    index = min(int(position), len(parts) - 1)
    return sum(parts[:index]) + parts[index] * (position - index)


def scale_rates(rates: SegmentRates, share: float) -> SegmentRates:
    return SegmentRates(*(rate * share for rate in rates.by_metric().values()))


def sum_rates(all_rates: Collection[SegmentRates]) -> SegmentRates:
    columns = zip(*(rates.by_metric().values() for rates in all_rates), strict=True)
    return SegmentRates(*(sum(column) for column in columns)) if all_rates else SegmentRates()


def predict_reassignments(
    after: Layout,
    *,
    drained: Collection[int],
    owners: Mapping[BucketKey, str],
    consumers: Collection[str],
    key_shared: bool,
) -> tuple[Reassignment, ...]:
    """Predict the ownership changes after a layout change. `drained` must include its parents.

    A child that stays with its parent's consumer does not count as a change.
    """
    keys = assignment_units(after, assignable(after, drained), key_shared=key_shared)
    inherited = parent_owners(after, keys, owners, key_shared=key_shared)
    before = {key: owners.get(key, inherited.get(key)) for key in keys}
    target = assign(keys, consumers, owners, inherited)
    return tuple(
        Reassignment(key, before[key], target[key]) for key in sorted(target) if target[key] != before[key]
    )
