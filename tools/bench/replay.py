"""Compare the `recommended` profile with PIP-483 and Pravega in the replay."""

from collections.abc import Iterator

from scalable.replay import traces
from scalable.replay.studies import load_named, replay
from scalable.replay.traces import ReplayConfig
from tools.bench.harness import Bench
from tools.bench.results import Comparison

TRACES = {"AMZN": "Twitter_volume_AMZN", "ELB": "elb_request_count_8c0756", "Taxi": "nyc_taxi"}
RULES = {"recommended": "recommended", "PIP-483": "pip-483", "Pravega": "pravega"}


def compare_rules(
    bench: Bench, label: str, trace: str, config: ReplayConfig, *, spread: str = "uniform"
) -> Iterator[Comparison]:
    """Yield violations against the better baseline, segments against PIP-483 and actions against Pravega."""
    load = load_named(trace, config)
    load = load[: bench.size(len(load), quick=360)]

    results = {
        name: replay(trace, load, rule, config=config, keys=traces.parse_keys(spread))[0]
        for name, rule in RULES.items()
    }

    for name, result in results.items():
        cell = f"{result.violation_percent:.2f} / {result.segments_over_clairvoyant:.2f}x / {result.actions}"
        bench.report(f"{label}, {name}: {cell}")

    safest_rule = min("PIP-483", "Pravega", key=lambda name: results[name].violation_percent)
    for measure, field, unit, baseline in (
        ("violations", "violation_percent", "%", safest_rule),
        ("segments", "segments_over_clairvoyant", "x ideal", "PIP-483"),
        ("actions", "actions", "", "Pravega"),
    ):
        yield Comparison(
            label=f"{label}: {measure}",
            unit=unit,
            baseline=[getattr(results[baseline], field)],
            product=[getattr(results["recommended"], field)],
            required="<= 1",
            sides=(baseline, "recommended"),
        )
