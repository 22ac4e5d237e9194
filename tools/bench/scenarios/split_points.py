"""Simulation: balance of split points chosen from a sampled key histogram.

Each trial chooses a split point from 10,000 messages in 32 bins, and scores it on the true load. The
imbalance is the difference between the two children as a percentage of their total.
"""

from collections.abc import Iterator

import numpy as np

from scalable.domain.autoscale.split import balanced_cuts
from scalable.domain.keyspace import FULL_RANGE
from tools.bench.harness import Bench
from tools.bench.results import Comparison

TRIALS, KEYS, PARTS, SAMPLED = 1_000, 10_000, 32, 10_000
LARGEST_KEY = 0.02
"""Caps each key's share of the load. Hotter keys cannot be balanced and are isolated instead."""


def run(bench: Bench) -> Iterator[Comparison]:
    rng = np.random.default_rng(15)
    found = [100 * _imbalance(rng) for _ in range(bench.size(TRIALS, quick=50))]
    for label, percentile, target in (("Median imbalance", 50, 5), ("p99 imbalance", 99, 10)):
        value = float(np.percentile(found, percentile))
        yield Comparison(
            label=label,
            unit="%",
            baseline=[target],
            product=[value],
            required="<= 1",
            sides=("Target", "Result"),
        )


def _imbalance(rng: np.random.Generator) -> float:
    weights = np.arange(1, KEYS + 1) ** -rng.uniform(0, 1)
    weights = np.minimum(weights / weights.sum(), LARGEST_KEY)
    weights /= weights.sum()
    hashes = rng.integers(0, FULL_RANGE.size, KEYS)
    seen = rng.multinomial(SAMPLED, weights)
    heat = np.bincount(hashes * PARTS // FULL_RANGE.size, weights=seen, minlength=PARTS)
    (cut,) = balanced_cuts(FULL_RANGE, heat.tolist(), 2)
    return abs(2 * float(weights[hashes < cut].sum()) - 1)
