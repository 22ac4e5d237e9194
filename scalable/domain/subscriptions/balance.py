"""Balance multi-topic consumers across the subscriptions that they share."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import NamedTuple


class Transfer(NamedTuple):
    """The move of one segment of a subscription between two consumers."""

    subscription_id: int
    source: str
    target: str


def plan_transfers(counts: Mapping[int, Mapping[str, int]]) -> list[Transfer]:
    """Plan segment moves so that each consumer owns about as many segments in total as the others.

    `counts` has the number of segments by subscription id and consumer. Each subscription gets at most one
    move and stays balanced. A segment only moves to a consumer that has at least two fewer in total, so
    repeated calls eventually plan nothing.
    """
    totals: Counter[str] = Counter()
    for members in counts.values():
        totals.update(members)
    transfers = []
    for subscription_id, members in sorted(counts.items()):
        ranks = [(count, totals[name], name) for name, count in members.items()]
        source, target = max(ranks)[-1], min(ranks)[-1]
        if members[source] > members[target] and totals[source] - totals[target] > 1:
            totals[source] -= 1
            totals[target] += 1
            transfers.append(Transfer(subscription_id, source, target))
    return transfers
