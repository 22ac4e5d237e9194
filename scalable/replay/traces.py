"""The inputs of a replay: its parameters, load traces and key distributions."""

import csv
import math
from collections.abc import Iterable
from dataclasses import dataclass, field, fields
from pathlib import Path

import numpy as np
import numpy.typing as npt

from scalable.domain.keyspace import KEYSPACE_SIZE, HashRange, key_hash, segment_hash
from scalable.domain.load import DEFAULT_CHANGE_THRESHOLD
from scalable.replay.exports import ExportFormat, read_points

# Simulation parameters

MAX_VALUE = 1e12
MAX_START_SECONDS = 1e11
MAX_PARTS = 65_536


def _number(default: float, help_text: str, *, minimum: float = 0, maximum: float = MAX_VALUE) -> float:
    value: float = field(
        default=default, metadata={"help": help_text, "minimum": minimum, "maximum": maximum}
    )
    return value


def _positive(default: float, help_text: str) -> float:
    return _number(default, help_text, minimum=1e-6)


def _count(default: int, help_text: str, *, maximum: float = MAX_VALUE) -> int:
    value: int = field(default=default, metadata={"help": help_text, "minimum": 1, "maximum": maximum})
    return value


def _flag(help_text: str) -> bool:
    value: bool = field(default=False, metadata={"help": help_text, "minimum": 0, "maximum": 1})
    return value


@dataclass(frozen=True, slots=True, kw_only=True)
class ReplayConfig:
    """Simulation parameters, each also a command-line option. Raises ValueError if one is out of range."""

    scale_percentile: float = _number(
        99.5, "percentile of the trace that is scaled to --scale-rate", maximum=100
    )
    scale_rate: float = _positive(400_000, "messages per second at --scale-percentile")
    cap_rate: float = _positive(620_000, "maximum messages per second after scaling")
    step_seconds: float = _number(10, "duration of a simulation step", minimum=0.01, maximum=1e6)
    stepped: bool = _flag("hold each trace value until the next one instead of interpolating")
    noise: float = _number(0, "standard deviation of each step's load, as a fraction of it", maximum=1)
    start_seconds: float = _number(
        0, "Unix time of the first step, which schedules depend on", maximum=MAX_START_SECONDS
    )
    points: int = _count(2_016, "maximum number of trace points to replay")
    coarse_points: int = _count(672, "replaces --points for traces sampled every 30 minutes or less often")
    warm_up_seconds: float = _number(
        1_800, "initial period excluded from the results, unless it covers the whole trace"
    )
    capacity: float = _positive(12_500, "assumed capacity of one segment in messages per second")
    initial_segments: int = _count(8, "initial number of segments", maximum=MAX_PARTS)
    max_segments: int = _count(64, "maximum number of segments")
    report_delay_seconds: float = _number(10, "time from the end of a sample until a split can take effect")
    rollup_interval_seconds: float = _number(30, "time between updates of peaks and histograms", minimum=1)
    material_change: float = _number(DEFAULT_CHANGE_THRESHOLD, "relative change required to store a new rate")
    retention_seconds: float = _number(0, "time for which a sealed segment counts towards maxDagDepth")

    def __post_init__(self) -> None:
        for option in fields(self):
            minimum = option.metadata["minimum"]
            maximum = option.metadata["maximum"]
            value = getattr(self, option.name)
            if not minimum <= value <= maximum:
                raise ValueError(
                    f"{option.name} is {value:g}: it must be between {minimum:g} and {maximum:g}"
                )

        if self.initial_segments > self.max_segments:
            maximum = f"max_segments ({self.max_segments})"
            raise ValueError(f"initial_segments is {self.initial_segments}: it must not be above {maximum}")


# Read load traces, then scale and resample them

Series = npt.NDArray[np.float64]
FOLDER = Path(__file__).parent / "traces"
COARSE_SECONDS = 1_800
MAX_STEPS = 10_000_000
"""Limits a replay to a few minutes of run time."""


class InvalidTrace(ValueError):
    """A trace is missing, malformed or too large."""


@dataclass(frozen=True)
class Trace:
    """A time series whose timestamps are ascending seconds since the Unix time `start_seconds`."""

    name: str
    seconds: Series
    values: Series
    start_seconds: float = 0


def bundled() -> list[str]:
    """Return the names of the bundled traces."""
    return sorted(path.stem for path in FOLDER.glob("*.csv"))


def find(name: str) -> Path:
    """Resolve a file path or the name of a bundled trace, or raise InvalidTrace."""
    for path in (Path(name), FOLDER / f"{name}.csv", FOLDER / name):
        if path.is_file():
            return path
    raise InvalidTrace(f"{name} is neither a file nor a bundled trace ({', '.join(bundled())})")


def read(path: Path, form: ExportFormat | None = None) -> Trace:
    """Read a CSV export or a list of numbers, or raise InvalidTrace."""
    try:
        seconds, values = np.array(read_points(path, form or ExportFormat()), dtype=np.float64).T
    except (UnicodeDecodeError, csv.Error) as error:
        raise InvalidTrace(f"{path.name} is not valid UTF-8 CSV: {error}") from None
    except ValueError as error:
        raise InvalidTrace(f"{path.name}: {error}") from None
    return Trace(path.stem, seconds - seconds[0], values, float(seconds[0]))


def point_limit(trace: Trace, config: ReplayConfig) -> tuple[int, str]:
    """Return how many points of a trace a replay uses at most, and the option that sets this limit."""
    if np.median(np.diff(trace.seconds)) >= COARSE_SECONDS:
        return max(2, config.coarse_points), "--coarse-points"
    return max(2, config.points), "--points"


def resample(trace: Trace, config: ReplayConfig) -> Series:
    """Convert a trace to messages per second at each simulation step.

    The trace is truncated, scaled so that `scale_percentile` equals `scale_rate`, interpolated linearly
    or held, and capped at `cap_rate`.
    """
    count, _ = point_limit(trace, config)
    seconds = trace.seconds[:count]
    values = trace.values[:count]
    reference = float(np.percentile(values, config.scale_percentile))
    if reference <= 0:
        raise InvalidTrace(
            f"{trace.name} cannot be scaled: its value at --scale-percentile is zero; "
            "for a mostly idle trace, use --scale-percentile 100"
        )

    times = steps(trace.name, seconds[-1], config)
    if config.stepped:
        times = seconds[np.searchsorted(seconds, times, side="right") - 1]
    rates = np.interp(times, seconds, values / reference * config.scale_rate)
    load: Series = np.minimum(rates, config.cap_rate)
    return load


def steps(name: str, seconds: float, config: ReplayConfig) -> Series:
    """Return the time of each step in seconds, or raise InvalidTrace if there are too many steps."""
    count = seconds / config.step_seconds
    if count > MAX_STEPS:
        raise InvalidTrace(
            f"{name}: {count:.3g} steps of {config.step_seconds:g} s are more than {MAX_STEPS}; "
            "check that timestamps are in seconds, lower --points or raise --step-seconds"
        )
    return np.arange(0.0, seconds, config.step_seconds)


# Distributions of load over the hash space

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
        offsets = -(-np.arange(parts + 1) * hash_range.size // parts)  # Rounded up.
        edges = hash_range.start + offsets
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


def with_dominant_key(keys: KeyDistribution) -> KeyDistribution:
    """If one of 32 equal bins has most of the load, put its excess on a single hash.

    Hashing spreads keys evenly, so that load is one key's. A histogram alone would let splits divide it.
    """
    loads = np.diff(keys.below).reshape(32, -1)
    by_bin = loads.sum(axis=1)
    hottest = int(by_bin.argmax())
    if by_bin[hottest] <= 0.5:
        return keys

    usual_bin_load = float(np.median(by_bin))
    hottest_hash = int(loads[hottest].argmax())
    loads[hottest] = usual_bin_load / loads.shape[1]
    loads[hottest, hottest_hash] += by_bin[hottest] - usual_bin_load
    return KeyDistribution(keys.name, np.concatenate([[0.0], np.cumsum(loads)]))


def _from_weights(name: str, keys: list[str], weights: Series) -> KeyDistribution:
    loads = np.zeros(KEYSPACE_SIZE)
    np.add.at(loads, [segment_hash(key_hash(key)) for key in keys], weights / weights.sum())
    return KeyDistribution(name, np.concatenate([[0.0], np.cumsum(loads)]))


def parse_keys(text: str) -> KeyDistribution:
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
