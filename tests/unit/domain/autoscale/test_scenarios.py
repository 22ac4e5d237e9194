"""Run the scenario files and longer autoscaler simulations."""

from pathlib import Path
from random import Random

import pytest

from scalable.domain.keyspace import FULL_RANGE, HashRange
from scalable.domain.topics import Layout
from tests.unit.domain.autoscale.scenario import Scenario, Traffic, run_scenario

SCENARIOS = sorted((Path(__file__).parent / "scenarios").glob("*.txt"))
HOURS = 48


@pytest.mark.parametrize("path", SCENARIOS, ids=lambda path: path.stem)
def test_scenario_output_matches(path: Path) -> None:
    text = path.read_text()
    assert run_scenario(text) == text


def test_scenario_files_are_discovered() -> None:
    assert len(SCENARIOS) >= 10


def pruned(layout: Layout) -> Layout:
    """Prune all sealed segments, as happens when consumers keep up."""
    while prunable := [
        key for key, each in layout.segments.items() if not each.is_active and not each.parent_ids
    ]:
        layout = layout.prune(prunable[0])
    return layout


@pytest.mark.nightly
def test_autoscaler_follows_two_days_of_changing_load() -> None:
    random, scenario = Random(7), Scenario()
    scenario.do_topic(segments="2", maxSegments="16", minSegments="2")
    changes = 0
    for _ in range(HOURS):
        scenario.traffic = [
            Traffic(random_range(random), {"msgRateIn": random.choice([0, 5e3, 4e4, 9e4])}, 0.1, 300)
        ]
        scenario.last_key = ""
        before = scenario.layout.epoch
        scenario.execute("run 1h")
        changes += scenario.layout.epoch - before
        assert_converged(scenario)
        scenario.layout = pruned(scenario.layout)
        assert len(scenario.layout.segments) <= 16
    assert changes > HOURS


def random_range(random: Random) -> HashRange:
    return random.choice([FULL_RANGE, *FULL_RANGE.midpoint_split(), *FULL_RANGE.parts(8)])


def assert_converged(scenario: Scenario) -> None:
    """Assert that no segment is hot unless MAX_SEGMENTS blocks its split."""
    hot = [
        segment
        for segment in scenario.layout.active
        if sum(each.share(segment, "msgRateIn", scenario.now_ms) for each in scenario.traffic) > 11_000
    ]
    assert not hot or "MAX_SEGMENTS" in scenario.last_key
    assert 2 <= len(scenario.layout.active) <= 16


@pytest.mark.parametrize("rate", [9_000, 15_000, 39_000, 79_000, 150_000])
def test_load_step_converges_with_minimal_splits(rate: int) -> None:
    scenario = Scenario()
    scenario.execute("topic")
    scenario.execute(f"traffic msgRateIn={rate}")
    scenario.execute("run 40m")
    expected = 1
    while rate / expected > 10_000:
        expected *= 2
    assert len(scenario.layout.active) == expected
    assert scenario.layout.epoch == expected - 1
    scenario.execute("run 2h")
    assert scenario.layout.epoch == expected - 1


def test_idle_topic_shrinks_to_min_segments() -> None:
    scenario = Scenario()
    scenario.execute("topic segments=8 minSegments=3")
    counts = [8]
    for _ in range(60):
        scenario.execute("run 1m")
        counts.append(len(scenario.layout.active))
    assert counts == sorted(counts, reverse=True)
    assert counts[-1] == 3
