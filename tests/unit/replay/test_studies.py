"""Study tables match the results of individual replays."""

import pytest

from scalable.domain.autoscale.policy import RECOMMENDED
from scalable.replay import studies, traces
from scalable.replay.studies import load_named, replay
from scalable.replay.traces import ReplayConfig

pytestmark = pytest.mark.slow

CONFIG = ReplayConfig(points=3, coarse_points=3, warm_up_seconds=0)
WORKLOADS = [("nyc_taxi", traces.uniform()), ("nyc_taxi", traces.dominant(0.6))]
VARIANTS = {
    "unchanged": {},
    "without multiple actions per tick": studies.OPTIONS["multiple actions per tick"],
}


@pytest.mark.nightly
def test_table_has_a_row_per_variant_and_a_column_per_workload() -> None:
    head, *lines = studies._by_variant(CONFIG, VARIANTS, WORKLOADS)
    assert head == "| | nyc_taxi | nyc_taxi, dominant:0.6 |\n|---|---|---|\n"
    load = load_named("nyc_taxi", CONFIG)
    for line, (label, override) in zip(lines, VARIANTS.items(), strict=True):
        results = [
            replay(name, load, "recommended", config=CONFIG, keys=spread, override=override)[0]
            for name, spread in WORKLOADS
        ]
        cells = [
            f"{result.violation_percent:.2f} / {result.segments_over_clairvoyant:.2f}x / {result.actions}"
            for result in results
        ]
        assert line == f"| {label} | " + " | ".join(cells) + " |\n"
    assert lines[0] != lines[1].replace("without multiple actions per tick", "unchanged")


@pytest.mark.parametrize("name", studies.OPTIONS)
def test_each_ablation_changes_a_recommended_field(name: str) -> None:
    for field, value in studies.OPTIONS[name].items():
        assert RECOMMENDED[field] != value
