"""Distributions of load over the hash space."""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass

import numpy as np

from scalable.domain.keyspace import KEYSPACE_SIZE, HashRange, key_hash, segment_hash
from scalable.replay.traces import Series

ZIPF_KEYS = 10_000
DOMINANT_KEY = "the-one"


@dataclass(frozen=True)
class KeyDistribution:
    """A cumulative distribution: `below[h]` is the fraction of the load on hashes less than `h`."""

    name: str
    below: Series

    def share(self, hash_range: HashRange) -> float:
        """Return the fraction of the load in a range."""
        return float(self.below[hash_range.end + 1] - self.below[hash_range.start])

    def heat(self, hash_range: HashRange, parts: int) -> Series:
        """Return the fraction of the load in each of `parts` equal bins of a range."""
        edges = hash_range.start - (-np.arange(parts + 1) * hash_range.size // parts)
        return np.diff(self.below[edges])


def uniform() -> KeyDistribution:
    """Spread load evenly over all hashes."""
    return KeyDistribution("uniform", np.linspace(0.0, 1.0, KEYSPACE_SIZE + 1))


def zipf(exponent: float, keys: int = ZIPF_KEYS) -> KeyDistribution:
    """Spread load over keys so that the n-th most frequent has the weight 1 / n ** exponent."""
    weights = np.arange(1, keys + 1, dtype=np.float64) ** -exponent
    return _from_weights(f"zipf:{exponent:g}", [f"key-{number}" for number in range(keys)], weights)


def dominant(share: float) -> KeyDistribution:
    """Put `share` of the load on one key and spread the rest evenly."""
    below = np.linspace(0.0, 1.0 - share, KEYSPACE_SIZE + 1)
    below[segment_hash(key_hash(DOMINANT_KEY)) + 1 :] += share
    return KeyDistribution(f"dominant:{share:g}", below)


def from_histograms(histograms: Iterable[tuple[HashRange, Series]]) -> KeyDistribution:
    """Combine the load in equal bins of possibly overlapping ranges. Without load, return `uniform`."""
    loads = np.zeros(KEYSPACE_SIZE)
    for hash_range, histogram in histograms:
        bins = np.arange(hash_range.size) * len(histogram) // hash_range.size
        widths = np.bincount(bins, minlength=len(histogram))
        loads[hash_range.start : hash_range.end + 1] += (histogram / np.maximum(widths, 1))[bins]
    if not loads.sum() > 0:
        return uniform()
    return KeyDistribution("recorded", np.concatenate([[0.0], np.cumsum(loads / loads.sum())]))


def _from_weights(name: str, keys: list[str], weights: Series) -> KeyDistribution:
    loads = np.zeros(KEYSPACE_SIZE)
    np.add.at(loads, [segment_hash(key_hash(key)) for key in keys], weights / weights.sum())
    return KeyDistribution(name, np.concatenate([[0.0], np.cumsum(loads)]))


def parse(text: str) -> KeyDistribution:
    """Parse `uniform`, `zipf:A` or `dominant:S`, or raise ValueError."""
    if text == "uniform":
        return uniform()
    kind, _, rest = text.partition(":")
    try:
        number = math.nan if "_" in rest else float(rest)
    except ValueError:
        number = math.nan
    if kind == "zipf" and 0 < number <= 10:
        return zipf(number)
    if kind == "dominant" and 0 < number < 1:
        return dominant(number)
    raise ValueError(f"{text!r} is not uniform, zipf:A (0 < A <= 10) or dominant:S (0 < S < 1)")
