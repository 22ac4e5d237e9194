"""Loads for validating a tuned policy: other periods of the traces, altered traces and synthetic shapes."""

from collections.abc import Callable
from dataclasses import replace
from functools import partial

import numpy as np

from scalable.replay import synthetic, traces
from scalable.replay.traces import ReplayConfig, Series, Trace

AMZN = "Twitter_volume_AMZN"
ELB = "elb_request_count_8c0756"
TAXI = "nyc_taxi"
DAY_SECONDS = 86_400.0
WEEK_SECONDS = 7 * DAY_SECONDS
CAPACITY_OF_EIGHT = 8 * 11_500.0
"""The total rate at which the `recommended` profile splits eight evenly loaded segments."""


def part(
    config: ReplayConfig, name: str, days: tuple[float, float], *, backwards: bool = False, pace: float = 1.0
) -> Series:
    """Return a range of days from a bundled trace, optionally reversed or sped up by `pace`."""
    trace = traces.read(traces.find(name))
    first, end = np.searchsorted(trace.seconds, np.array(days) * DAY_SECONDS)
    seconds = trace.seconds[first:end] - trace.seconds[first]
    values = trace.values[first:end]
    if backwards:
        seconds, values = seconds[-1] - seconds[::-1], values[::-1]

    count = len(values)
    config = replace(config, points=count, coarse_points=count)
    return traces.resample(Trace(name, seconds / pace, values), config)


def scaled(config: ReplayConfig, name: str, factor: float) -> Series:
    """Return a bundled trace multiplied by `factor`, with the same rate cap."""
    config = replace(config, scale_rate=config.scale_rate * factor)
    return traces.resample(traces.read(traces.find(name)), config)


def with_bursts(config: ReplayConfig, name: str, days: tuple[float, float]) -> Series:
    """Add a ten-minute burst of 150,000 messages per second every two hours on average."""
    load = part(config, name, days)
    rng = np.random.default_rng(7_483)
    starts = np.flatnonzero(rng.random(len(load)) < config.step_seconds / 7_200) * config.step_seconds
    clock = np.arange(len(load)) * config.step_seconds
    extra = np.zeros(len(load))
    for start in starts:
        seconds_since_start = clock - start
        rise = np.clip(seconds_since_start / 30, 0, 1)
        fall = np.clip((630 - seconds_since_start) / 30, 0, 1)
        extra += 150_000 * rise * fall

    bursty: Series = np.minimum(load + extra, config.cap_rate)
    return bursty


def with_noise(config: ReplayConfig, load: Callable[[ReplayConfig], Series], share: float) -> Series:
    """Apply independent uniform noise of up to `share` to each step."""
    base = load(config)
    rng = np.random.default_rng(11)
    noisy: Series = base * (1 + share * rng.uniform(-1, 1, len(base)))
    return noisy


def ramps(config: ReplayConfig) -> Series:
    """Every four hours, rise tenfold for an hour, with five-minute ramps up and down."""
    clock = synthetic.clock(24, config) % (4 * synthetic.HOUR) - synthetic.HOUR
    up = np.clip(clock / 300, 0, 1) * np.clip((synthetic.HOUR - clock) / 300, 0, 1)
    return 40_000 + 360_000 * up


def steps(config: ReplayConfig) -> Series:
    """Jump to a new level between 30,000 and 600,000 every three hours."""
    levels = np.array([60_000, 240_000, 120_000, 480_000, 30_000, 600_000, 90_000, 300_000.0])
    load: Series = levels[(synthetic.clock(24, config) // (3 * synthetic.HOUR)).astype(int)]
    return load


def wave(config: ReplayConfig, hours: float, lowest: float, highest: float) -> Series:
    """Oscillate between two rates with a period of `hours`, for two days."""
    middle = (highest + lowest) / 2
    swing = (highest - lowest) / 2
    return middle - swing * np.cos(2 * np.pi * synthetic.clock(48, config) / (hours * synthetic.HOUR))


def level(config: ReplayConfig, rate: float) -> Series:
    """Stay at a constant rate for a day."""
    return np.full(len(synthetic.clock(24, config)), rate)


def points(config: ReplayConfig, kind: str) -> Series:
    """Interpolate two days of random points spaced five minutes apart, like most recorded traces.

    * `log-normal`: independent values with a median of 80,000.
    * `spikes`: about 60,000, with a spike of four to eight times that roughly every hour.
    * `on-off`: high and low periods of roughly an hour.
    """
    rng = np.random.default_rng(300)
    count = round(48 * synthetic.HOUR / 300)
    level = 60_000 * (1 + 0.1 * rng.uniform(-1, 1, count))
    turns = rng.random(count) < 1 / 12
    values = {
        "log-normal": 80_000 * np.exp(0.8 * rng.standard_normal(count)),
        "spikes": level * np.where(turns, rng.uniform(4, 8, count), 1.0),
        "on-off": level * np.where(np.cumsum(turns) % 2, 5.0, 0.5),
    }[kind]
    load: Series = np.interp(synthetic.clock(48, config), np.arange(count) * 300.0, values)
    return np.minimum(load, config.cap_rate)


WINDOWS: dict[str, Callable[[ReplayConfig], Series]] = {
    **{
        f"AMZN, week {number}": partial(part, name=AMZN, days=(7.0 * number - 7, 7.0 * number))
        for number in (2, 4, 5, 7)
    },
    "AMZN, week 6 backwards": partial(part, name=AMZN, days=(35, 42), backwards=True),
    "AMZN, week 3 three times as fast": partial(part, name=AMZN, days=(14, 21), pace=3),
    "AMZN, week 4 and bursts": partial(with_bursts, name=AMZN, days=(21, 28)),
    "ELB, week 2": partial(part, name=ELB, days=(7, 14)),
    "ELB, week 1 backwards": partial(part, name=ELB, days=(0, 7), backwards=True),
    "ELB, days 8 to 10 at a third of the pace": partial(part, name=ELB, days=(7, 10), pace=1 / 3),
    "ELB, week 2 twice as fast": partial(part, name=ELB, days=(7, 14), pace=2),
    "taxi, weeks 7 and 8": partial(part, name=TAXI, days=(42, 56)),
    "taxi, weeks 20 and 21 backwards": partial(part, name=TAXI, days=(133, 147), backwards=True),
    "taxi, weeks 11 to 14 four times as fast": partial(part, name=TAXI, days=(70, 98), pace=4),
    "taxi, weeks 7 and 8 and bursts": partial(with_bursts, name=TAXI, days=(42, 56)),
    **{
        f"{short}, {factor:g} times the load": partial(scaled, name=name, factor=factor)
        for short, name in (("AMZN", AMZN), ("ELB", ELB), ("taxi", TAXI))
        for factor in (0.3, 3.0)
    },
    "steps": steps,
    "tenfold in five minutes": ramps,
    "24-hour wave": partial(wave, hours=24, lowest=40_000, highest=400_000),
    "2-hour wave": partial(wave, hours=2, lowest=60_000, highest=360_000),
    "30-minute wave": partial(wave, hours=0.5, lowest=100_000, highest=300_000),
    "24-hour wave with 10% noise": partial(
        with_noise, load=partial(wave, hours=24, lowest=40_000, highest=400_000), share=0.1
    ),
    "20% noise around a threshold": partial(
        with_noise, load=partial(level, rate=CAPACITY_OF_EIGHT), share=0.2
    ),
    "constant 200,000": partial(level, rate=200_000),
    **{f"points, {kind}": partial(points, kind=kind) for kind in ("log-normal", "spikes", "on-off")},
    **synthetic.SHAPES,
}
"""The loads used to validate a policy after its constants have been tuned."""
