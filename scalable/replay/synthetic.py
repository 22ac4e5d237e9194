"""Synthetic load shapes that stress scaling rules. Each returns messages per second for every step."""

from collections.abc import Callable

import numpy as np

from scalable.replay.traces import ReplayConfig, Series, steps

HOUR = 3_600.0
THRESHOLD = 10_000.0
"""PIP-483's default split threshold in messages per second."""


def clock(hours: float, config: ReplayConfig) -> Series:
    """Return the time of each step, in seconds, for a duration of `hours`."""
    return steps("synthetic load", hours * HOUR, config)


def step(config: ReplayConfig) -> Series:
    """Jump from one segment's worth of load to sixteen after an hour."""
    return np.where(clock(3, config) < HOUR, 0.75 * THRESHOLD, 16 * 0.75 * THRESHOLD)


def sine(config: ReplayConfig) -> Series:
    """Oscillate between 40,000 and 400,000 with a four-hour period, for two days."""
    return 220_000 + 180_000 * np.sin(2 * np.pi * clock(48, config) / (4 * HOUR))


def flash_crowd(config: ReplayConfig) -> Series:
    """Rise twelvefold within two minutes and then decay, every six hours."""
    seconds_since_start = clock(24, config) % (6 * HOUR) - HOUR
    rise = np.clip(seconds_since_start / 120, 0, 1)
    fall = np.exp(-np.maximum(0, seconds_since_start - 120) / HOUR * 2)
    return 40_000 + 440_000 * rise * fall


def oscillation(config: ReplayConfig) -> Series:
    """Oscillate 20% around the split threshold of eight segments with a four-minute period."""
    return 8 * THRESHOLD * (1 + 0.2 * np.sin(2 * np.pi * clock(2, config) / 240))


def sawtooth(config: ReplayConfig) -> Series:
    """Climb from 20,000 to 500,000 over three hours, then drop and repeat."""
    return 20_000 + 480_000 * (clock(24, config) % (3 * HOUR)) / (3 * HOUR)


def bursts(config: ReplayConfig) -> Series:
    """Jump to a random level every twenty minutes on average, with a fixed seed."""
    rng = np.random.default_rng(483)
    count = len(clock(24, config))
    jumps = rng.random(count) < config.step_seconds / 1_200
    levels = np.exp(rng.uniform(np.log(10_000), np.log(450_000), count))
    last_jump = np.maximum.accumulate(np.where(jumps, np.arange(count), 0))
    return levels[last_jump]


def idle(config: ReplayConfig) -> Series:
    """Stay at 100 messages per second for a day."""
    return np.full(len(clock(24, config)), 100.0)


def idle_bursts(config: ReplayConfig) -> Series:
    """Stay at 300 for a week, with a ten-minute spike to at most 500,000 every eight hours on average."""
    rng = np.random.default_rng(26)
    count = 7 * 24 * 12
    points = np.where(rng.random(count) < 0.01, rng.uniform(50_000, 500_000, count), 300)
    load: Series = np.interp(clock(7 * 24, config), np.arange(count) * 300.0, points)
    return load


SHAPES: dict[str, Callable[[ReplayConfig], Series]] = {
    "step": step,
    "sine": sine,
    "flash-crowd": flash_crowd,
    "oscillation": oscillation,
    "sawtooth": sawtooth,
    "bursts": bursts,
    "idle": idle,
    "idle-bursts": idle_bursts,
}
