"""Run, compare and print replays."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import groupby, islice
from multiprocessing import get_context
from typing import Any

import numpy as np
from rich.console import Console
from rich.table import Table

from scalable.domain.autoscale.policy import COUNT_LIMITS, DEFAULTS, PROFILES, RECOMMENDED
from scalable.replay import synthetic, traces
from scalable.replay.baselines import FixedRules, PravegaRules, YdbRules, size_for_peak
from scalable.replay.profile import ProfileRules, resolve_policy
from scalable.replay.simulation import Outcome, ReplayMetrics, Rules, measure, simulate
from scalable.replay.topic import History
from scalable.replay.traces import KeyDistribution, ReplayConfig, Series
from scalable.replay.windows import WINDOWS

# Look up traces and rules by name and run a single replay

PUBLISHED: dict[str, type[PravegaRules | YdbRules]] = {"pravega": PravegaRules, "ydb": YdbRules}
RULES = (*PROFILES, *PUBLISHED)
FIXED = "fixed"
"""The baseline without scaling. Its size is chosen with hindsight."""


def load_named(name: str, config: ReplayConfig) -> Series:
    """Return the load of a synthetic shape, bundled trace or CSV file, or raise InvalidTrace."""
    if name in synthetic.SHAPES:
        return synthetic.SHAPES[name](config)
    return traces.resample(traces.read(traces.find(name)), config)


def rules_named(name: str, history: History, override: Mapping[str, Any]) -> Rules:
    """Return a baseline's rules, or a profile's rules with `override` applied."""
    if name == FIXED:
        return FixedRules()
    if name in PUBLISHED:
        return PUBLISHED[name](history)
    return ProfileRules(history, resolve_policy(name, override, history.config.max_segments))


def replay(
    trace: str,
    load: Series,
    rule: str,
    *,
    config: ReplayConfig,
    keys: KeyDistribution,
    override: Mapping[str, Any] | None = None,
    label: str | None = None,
) -> tuple[ReplayMetrics, Outcome]:
    """Simulate a rule on a load series and return the summary metrics and the per-step outcome."""
    if config.noise:
        load = load * np.random.default_rng(0).normal(1, config.noise, len(load)).clip(0)
    if rule == FIXED:
        config = replace(config, initial_segments=size_for_peak(load, keys, config))

    history = History(load, config)
    outcome = simulate(load, rules_named(rule, history, override or {}), history, keys)
    return measure(outcome, profile=label or rule, trace=trace, keys=keys.name), outcome


# Format replay results for the terminal or as Markdown

COLUMNS: tuple[tuple[str, Callable[[ReplayMetrics], str]], ...] = (
    ("trace", lambda row: row.trace),
    ("rule", lambda row: row.profile),
    ("keys", lambda row: row.keys),
    ("violation %", lambda row: f"{row.violation_percent:.2f}"),
    ("over capacity %", lambda row: f"{row.over_capacity_percent:.3f}"),
    ("segments over clairvoyant", lambda row: f"{row.segments_over_clairvoyant:.2f}"),
    ("mean segments", lambda row: f"{row.mean_segments:.1f}"),
    ("actions", lambda row: str(row.actions)),
    ("splits", lambda row: str(row.splits)),
    ("merges", lambda row: str(row.merges)),
    ("new segments", lambda row: str(row.new_segments)),
    ("converged after step", lambda row: _seconds(row.converged_after_step_seconds)),
)

MIN_WIDTH = 122
"""Wide enough that column headings are never truncated."""


def _seconds(seconds: float | None) -> str:
    return "" if seconds is None else f"{seconds:g} s"


def show_table(results: Sequence[ReplayMetrics], console: Console) -> None:
    """Print one table per trace, omitting empty columns."""
    console.width = max(console.width, MIN_WIDTH)
    for (trace, keys), group in groupby(results, key=lambda row: (row.trace, row.keys)):
        rows = list(group)
        columns = [(name, cell) for name, cell in COLUMNS[3:] if any(map(cell, rows))]

        table = Table(box=None, pad_edge=False, padding=(0, 2, 0, 0))
        table.add_column("rule", no_wrap=True)
        for name, _ in columns:
            table.add_column(name, justify="right", min_width=max(map(len, name.split())))
        for row in rows:
            table.add_row(row.profile, *(cell(row) for _, cell in columns))

        console.print(f"{trace}, {keys} keys", style="bold")
        console.print(table)
        console.print()


def markdown_table(results: Iterable[ReplayMetrics]) -> str:
    """Return the main result columns as a Markdown table."""
    omitted = ("keys", "over capacity %", "converged after step")
    columns = [(name, cell) for name, cell in COLUMNS if name not in omitted]

    lines = [" | ".join(name for name, _ in columns), "|".join("---" for _ in columns)]
    lines += [" | ".join(cell(row) for _, cell in columns) for row in results]
    return "".join(f"| {line} |\n" for line in lines)


# Predefined comparisons of autoscaling policies (see docs/concepts/autoscaling.md).
#
# A study runs its replays on all cores and yields a Markdown table as the results arrive.

VARIED = (
    "autoScaleIntervalSeconds",
    "splitMsgRateInThreshold",
    "splitCooldownSeconds",
    "mergeCooldownSeconds",
    "splitTargetShare",
    "dominantKeyShare",
    "lookAheadSeconds",
    "mergeTargetShare",
    "mergePeakSeconds",
    "mergeIdleShare",
    "mergeMinAgeSeconds",
    "mergeRepeatSeconds",
    "maxSplitChildren",
    "minMergeSegments",
    "maxMergeSegments",
    "maxActionsPerTick",
)
COMPARED = ("pip-483", "pravega", "ydb", "recommended")
CHANGE = 0.25
OPTIONS: Mapping[str, Mapping[str, Any]] = {
    "n-way split": {"maxSplitChildren": 2},
    "multiple actions per tick": {"maxActionsPerTick": 1},
    "load-balanced splits": {"loadBalancedSplit": False},
    "dominant key isolation": {"isolateDominantKey": False},
    "short interval": {"autoScaleIntervalSeconds": 60},
    "look-ahead": {"lookAheadSeconds": 0},
    "n-way merge": {"maxMergeSegments": 2, "minMergeSegments": 2},
    "minimum merge length": {"minMergeSegments": 2},
    "merge target share": {"mergeTargetShare": 0},
    "merge peak window": {"mergePeakSeconds": 0},
    "early merges of idle ranges": {"mergeIdleShare": 0},
    "minimum merge age": {"mergeMinAgeSeconds": 0},
    "delay after a reverted merge": {"mergeRepeatSeconds": 0},
    "merge at maxSegments": {"mergeAtMaxSegments": False},
}
"""Each feature that `recommended` adds to PIP-483, with the override that disables it."""


@dataclass(frozen=True)
class Trial:
    """One replay of a study."""

    name: str
    load: Series
    rule: str
    keys: KeyDistribution = field(default_factory=traces.uniform)
    override: Mapping[str, Any] = field(default_factory=dict)


def _run_trial(trial: Trial, config: ReplayConfig) -> ReplayMetrics:
    metrics, _ = replay(
        trial.name, trial.load, trial.rule, config=config, keys=trial.keys, override=trial.override
    )
    return metrics


def _run_trials(trials: Iterable[Trial], config: ReplayConfig) -> Iterator[ReplayMetrics]:
    """Run the trials in parallel and yield their results in order."""
    with ProcessPoolExecutor(mp_context=get_context("spawn")) as pool:
        yield from pool.map(partial(_run_trial, config=config), trials)


def comparison(config: ReplayConfig) -> Iterator[str]:
    """Compare all rules on the bundled traces."""
    trials = [
        Trial(name, load_named(name, config), rule) for name in traces.bundled() for rule in (*RULES, FIXED)
    ]
    yield markdown_table(_run_trials(trials, config))


def held_out(config: ReplayConfig) -> Iterator[str]:
    """Compare the rules on held-out loads. The last column lists the targets that `recommended` misses."""
    yield "| window | " + " | ".join(COMPARED) + " | missed targets |\n" + _separator(len(COMPARED) + 2)

    trials = [Trial(name, window(config), rule) for name, window in WINDOWS.items() for rule in COMPARED]
    results = _run_trials(trials, config)
    for name in WINDOWS:
        by_rule = dict(zip(COMPARED, islice(results, len(COMPARED)), strict=True))
        cells = [_cell(by_rule[rule]) for rule in COMPARED]
        yield f"| {name} | " + " | ".join(cells) + f" | {', '.join(_missed_targets(by_rule))} |\n"


def _missed_targets(by_rule: Mapping[str, ReplayMetrics]) -> Iterator[str]:
    """Yield each target metric on which `recommended` is worse than its baseline."""
    recommended = by_rule["recommended"]
    for rule, cost_metric in (("pip-483", "segments_over_clairvoyant"), ("pravega", "actions")):
        for metric in ("violation_percent", cost_metric):
            if getattr(recommended, metric) > getattr(by_rule[rule], metric):
                yield f"{metric.replace('_', ' ')} of {rule}"


def sensitivity(config: ReplayConfig) -> Iterator[str]:
    """Vary each constant of the `recommended` profile by 25% in both directions."""
    variants: dict[str, Mapping[str, Any]] = {"unchanged": {}}
    for name in VARIED:
        for factor in (1 - CHANGE, 1 + CHANGE):
            value = _varied(name, factor)
            variants[f"{name} {value:g}"] = {name: value}
    return _by_variant(config, variants, [(name, traces.uniform()) for name in traces.bundled()])


def _varied(name: str, factor: float) -> float:
    value: float = RECOMMENDED.get(name, DEFAULTS[name]) * factor
    if name in COUNT_LIMITS:
        return round(value)
    return min(value, 1.0) if name.endswith("Share") else float(round(value, 3))


def ablation(config: ReplayConfig) -> Iterator[str]:
    """Disable the features of the `recommended` profile one at a time."""
    without = {f"without {name}": change for name, change in OPTIONS.items()}
    workloads = [(name, traces.uniform()) for name in traces.bundled()]
    workloads += [("nyc_taxi", traces.dominant(0.6)), ("nyc_taxi", traces.zipf(1.0))]
    return _by_variant(config, {"recommended": {}, **without}, workloads)


def _by_variant(
    config: ReplayConfig,
    variants: Mapping[str, Mapping[str, Any]],
    workloads: Sequence[tuple[str, KeyDistribution]],
) -> Iterator[str]:
    """Yield a table with one row per variant and one column per workload."""
    titles = [name if keys.name == "uniform" else f"{name}, {keys.name}" for name, keys in workloads]
    yield "| | " + " | ".join(titles) + " |\n" + _separator(len(workloads) + 1)

    loads = {name: load_named(name, config) for name, _ in workloads}
    trials = [
        Trial(name, loads[name], "recommended", keys, override)
        for override in variants.values()
        for name, keys in workloads
    ]

    results = _run_trials(trials, config)
    for label in variants:
        cells = [_cell(result) for result in islice(results, len(workloads))]
        yield f"| {label} | " + " | ".join(cells) + " |\n"


def _separator(columns: int) -> str:
    return "|---" * columns + "|\n"


def _cell(result: ReplayMetrics) -> str:
    return f"{result.violation_percent:.2f} / {result.segments_over_clairvoyant:.2f}x / {result.actions}"


STUDIES: dict[str, Callable[[ReplayConfig], Iterator[str]]] = {
    "comparison": comparison,
    "held-out": held_out,
    "sensitivity": sensitivity,
    "ablation": ablation,
}
