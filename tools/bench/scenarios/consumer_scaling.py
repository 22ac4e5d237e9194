"""Simulation: consumers that follow the suggestion as the shipped KEDA file does, on three public traces.

Two days of each trace are scaled to 400 messages per second. A consumer handles 20, and starts in 20 seconds.
Keys are uniform and a rebalance is free, so real results will be worse. The other rules are models, not runs
of KEDA, Kubernetes or Flink. A subscription is late while its lag is 30 seconds or more.
"""

from collections.abc import Iterator
from functools import partial

from scalable.replay import traces
from scalable.replay.traces import ReplayConfig
from tools.bench import consumer_scaling as rules
from tools.bench.consumer_scaling import Outcome, Rule, simulate
from tools.bench.harness import Bench
from tools.bench.replay import TRACES
from tools.bench.results import Comparison, format_value

DAY_SECONDS = 86_400
LATER_DAYS = (2, 4, 6, 8, 10)
"""The starts of other periods, which show whether the rule suits only the first."""

SUGGESTION = Rule(rules.follow_suggestion, down_seconds=120)
PEERS = {
    "KEDA's default backlog of 10": Rule(partial(rules.follow_backlog, 10), down_seconds=300),
    "a tuned backlog of 400": Rule(partial(rules.follow_backlog, 400), down_seconds=300),
    "80% CPU": Rule(partial(rules.follow_cpu, 0.8), down_seconds=300),
    "busy time": Rule(rules.follow_busy_time, down_seconds=120),
}

MEASURES = (("time late", "min"), ("consumer-hours", "x ideal"), ("changes", ""))
"""The title and the unit of each field of an `Outcome`."""
REQUIRED = {"Taxi": Outcome(2, 1.25, 200), "AMZN": Outcome(2, 1.3, 600), "ELB": Outcome(5, 1.5, 1_200)}
GOALS = {"Taxi": Outcome(0, 1.1, 60), "AMZN": Outcome(0, 1.1, 200), "ELB": Outcome(0, 1.2, 500)}


def run(bench: Bench) -> Iterator[Comparison]:
    seconds = bench.size(2 * DAY_SECONDS, quick=3_600)
    later = []
    for label, name in TRACES.items():
        trace = traces.read(traces.find(name))
        rates = _load_rates(trace, first_day=0)[:seconds]
        ours = simulate(rates, SUGGESTION)
        peers = {peer: simulate(rates, rule) for peer, rule in PEERS.items()}

        for index, (measure, unit) in enumerate(MEASURES):
            others = (f"{peer}: {format_value(outcome[index])}" for peer, outcome in peers.items())
            yield Comparison(
                label=f"{label}, {measure}",
                unit=unit,
                product=[ours[index]],
                required=f"<= {REQUIRED[label][index]}",
                goal=f"<= {GOALS[label][index]}",
                note="; ".join(others) + ".",
            )

        later += [simulate(_load_rates(trace, first_day=day)[:seconds], SUGGESTION) for day in LATER_DAYS]

    for index, (measure, unit) in enumerate(MEASURES):
        worst = max(outcome[index] for outcome in later)
        yield Comparison(label=f"Worst of {len(later)} later periods, {measure}", unit=unit, product=[worst])


def _load_rates(trace: traces.Trace, *, first_day: int) -> list[float]:
    seconds = trace.seconds - first_day * DAY_SECONDS
    is_inside = (seconds >= 0) & (seconds <= 2 * DAY_SECONDS)
    period = traces.Trace(trace.name, seconds[is_inside], trace.values[is_inside])

    config = ReplayConfig(scale_rate=400, cap_rate=620, step_seconds=1)
    return [float(rate) for rate in traces.resample(period, config)]
