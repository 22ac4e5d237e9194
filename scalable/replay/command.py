"""Replay load traces against one or more autoscaling policies."""

import argparse
import json
import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import fields, replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

from rich.console import Console

from scalable.domain.autoscale.policy import PROFILES, parse_override, validate
from scalable.domain.errors import ScalableError
from scalable.domain.strict_json import DuplicateKey, load_shallow_json, unique_keys
from scalable.replay import plot, studies, synthetic, traces
from scalable.replay.exports import DEFAULT_INTERVAL_SECONDS, ExportFormat
from scalable.replay.profile import resolve_policy
from scalable.replay.studies import FIXED, RULES, replay
from scalable.replay.traces import MAX_START_SECONDS, InvalidTrace, ReplayConfig

FORMAT_OPTIONS = tuple(field.name for field in fields(ExportFormat))
NON_STUDY_OPTIONS = ("trace", "profile", "policy", "keys", "json", "picture", *FORMAT_OPTIONS)


def parser() -> argparse.ArgumentParser:
    """Build the argument parser, with one option for each `ReplayConfig` field."""
    shapes = ", ".join(synthetic.SHAPES)
    arguments = argparse.ArgumentParser(prog="./run replay", description=__doc__, allow_abbrev=False)

    arguments.add_argument(
        "--trace",
        metavar="F",
        action="append",
        help=f"CSV file, list of numbers, bundled trace ({', '.join(traces.bundled())}) or synthetic load "
        f"({shapes}); repeatable; default: all bundled traces",
    )
    arguments.add_argument(
        "--profile",
        action="append",
        choices=(*RULES, FIXED),
        help="profile or baseline to replay; repeatable; default: the profile in --policy, or all",
    )
    arguments.add_argument(
        "--policy",
        type=Path,
        metavar="FILE",
        help="JSON file of policy fields that override each profile; --profile takes precedence "
        "over a profile named in the file",
    )
    arguments.add_argument(
        "--keys",
        default="uniform",
        metavar="K",
        help="key distribution: uniform, zipf:EXPONENT or dominant:SHARE",
    )
    arguments.add_argument(
        "--json", action="store_true", help="print one JSON object per line instead of a table"
    )
    arguments.add_argument(
        "--picture", type=Path, metavar="FILE.png", help="save a plot of load, capacity and segment count"
    )
    arguments.add_argument(
        "--study", choices=studies.STUDIES, help="run a predefined study and print a Markdown table"
    )

    group = arguments.add_argument_group("trace files")
    group.add_argument("--time-column", metavar="NAME", help="column of the timestamps; default: detected")
    group.add_argument("--value-column", metavar="NAME", help="column of the load; default: detected")
    group.add_argument(
        "--interval-seconds",
        type=float,
        metavar="N",
        help=f"time between values, in place of timestamps; default for a list: {DEFAULT_INTERVAL_SECONDS}",
    )

    group = arguments.add_argument_group("simulation parameters")
    for field in fields(ReplayConfig):
        kind = int if field.type is int else float
        name = f"--{field.name.replace('_', '-')}"
        text = field.metadata["help"]
        if field.type is bool:
            group.add_argument(name, action="store_true", help=text)
        elif field.name == "start_seconds":
            group.add_argument(name, type=kind, metavar="N", help=f"{text}; default: the trace's start")
        else:
            text += f"; default: {field.default:g}"
            group.add_argument(name, type=kind, default=field.default, metavar="N", help=text)

    return arguments


def main(argv: Sequence[str]) -> int:
    """Run the command and return its exit status, which is 2 for invalid input."""
    options = parser().parse_args(argv)
    try:
        values = {field.name: getattr(options, field.name) for field in fields(ReplayConfig)}
        config = ReplayConfig(**{name: value for name, value in values.items() if value is not None})
        if options.study:
            for lines in _study(options)(config):
                print(lines, end="", flush=True)
            return 0
        return _run_replays(options, config, _read_override(options.policy))
    except (InvalidTrace, ScalableError, ValueError, OSError) as error:
        print(f"error: {error}", file=sys.stderr)
        return 2


def _study(options: argparse.Namespace) -> Callable[[ReplayConfig], Iterator[str]]:
    """Return the selected study, or raise ValueError if options conflict with it."""
    defaults = parser().parse_args([])
    conflicting_options = [
        f"--{name.replace('_', '-')}"
        for name in NON_STUDY_OPTIONS
        if getattr(options, name) != getattr(defaults, name)
    ]
    if conflicting_options:
        raise ValueError(f"--study cannot be combined with {', '.join(conflicting_options)}")
    return studies.STUDIES[options.study]


def _read_override(path: Path | None) -> dict[str, Any]:
    if path is None:
        return {}
    try:
        text = path.read_text(encoding="utf-8-sig")
        return parse_override(load_shallow_json(text, object_pairs_hook=unique_keys))
    except DuplicateKey as error:
        raise ValueError(f"{path.name}: {error}") from None
    except ValueError as error:
        raise ValueError(f"{path.name} is not valid UTF-8 JSON: {error}") from None


def _describe_span(trace: traces.Trace) -> str:
    """Let the user see whether the file's times were understood."""
    text = f"{trace.name}: {len(trace.values):,} points over {timedelta(seconds=round(trace.seconds[-1]))}"
    if 1e8 <= trace.start_seconds <= MAX_START_SECONDS:  # Lower times count from the start of the recording.
        text += f", from {datetime.fromtimestamp(trace.start_seconds, UTC):%Y-%m-%d %H:%M} UTC"
    return text


def _warn_if_truncated(trace: traces.Trace, config: ReplayConfig) -> None:
    limit, option = traces.point_limit(trace, config)
    total = len(trace.values)
    if total > limit:
        print(
            f"warning: replaying only the first {limit} points of {trace.name}; use {option} {total} for all",
            file=sys.stderr,
        )


def _start_with(trace: traces.Trace, config: ReplayConfig) -> ReplayConfig:
    """Start the clock at the trace's first timestamp, so that schedules open at the recorded times."""
    if not 0 <= trace.start_seconds <= MAX_START_SECONDS:
        return config
    # Steps must stay aligned with the sampling intervals and the rollups.
    return replace(config, start_seconds=trace.start_seconds // 60 * 60)


def _choose_rules(options: argparse.Namespace, policy_profile: str | None) -> Sequence[str]:
    if options.profile:
        return list(options.profile)
    return [policy_profile] if policy_profile else [*RULES, FIXED]


def _run_replays(options: argparse.Namespace, config: ReplayConfig, override: dict[str, Any]) -> int:
    keys = traces.parse_keys(options.keys)
    rules = _choose_rules(options, override.pop("profile", None))
    for name in rules:
        if name in PROFILES:
            validate(resolve_policy(name, override, config.max_segments))

    form = ExportFormat(**{name: getattr(options, name) for name in FORMAT_OPTIONS})
    replays = []
    for name in options.trace or traces.bundled():
        load, trace_config = _read_load(name, form, config, has_start=options.start_seconds is not None)
        for rule in rules:
            metrics, outcome = replay(
                Path(name).stem, load, rule, config=trace_config, keys=keys, override=override
            )
            replays.append((metrics, outcome))
            if options.json:
                print(json.dumps(metrics.to_json()), flush=True)

    if not options.json:
        studies.show_table([metrics for metrics, _ in replays], Console())
        print(f"Assumes that each segment handles {config.capacity:,g} messages per second (--capacity).")
    if options.picture:
        plot.draw(replays, options.picture)
    return 0


def _read_load(
    name: str, form: ExportFormat, config: ReplayConfig, *, has_start: bool
) -> tuple[traces.Series, ReplayConfig]:
    """Return a load, and the configuration to replay it with. `has_start` means that the user chose one."""
    if name in synthetic.SHAPES:
        return synthetic.SHAPES[name](config), config

    is_file = Path(name).is_file()
    trace = traces.read(traces.find(name), form if is_file else None)
    load = traces.resample(trace, config)
    trace_config = config if has_start else _start_with(trace, config)

    if is_file:
        print(_describe_span(trace), file=sys.stderr)
        _warn_if_truncated(trace, config)
    return load, trace_config
