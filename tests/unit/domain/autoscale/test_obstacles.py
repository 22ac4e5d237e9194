"""What prevents the split of one segment."""

import pytest

from scalable.domain.autoscale.decision import FailureBackoff, GuardCode
from scalable.domain.autoscale.evaluate import Snapshot
from scalable.domain.autoscale.obstacles import LOW_LOAD, NOT_ITS_TURN, find_split_obstacles
from scalable.domain.operations import Outcome
from tests.unit.domain.autoscale.cases import NOW_MS, load, snapshot

HOT = load(20_000)
HOTTER = load(30_000)
FAILED = FailureBackoff(Outcome.FAILED, 1, NOW_MS)


@pytest.mark.parametrize(
    ("case", "expected"),
    [
        (snapshot(1, {0: HOT}), []),
        (snapshot(1), [LOW_LOAD]),
        (snapshot(2), [LOW_LOAD]),
        (snapshot(2, {0: load(at_ms=NOW_MS), 1: load()}), [LOW_LOAD]),  # Only the merge waits.
        (snapshot(2, {0: HOT, 1: HOTTER}), [NOT_ITS_TURN]),
        (snapshot(2, {1: HOT}), [GuardCode.SEGMENT_LOAD_UNKNOWN]),
        (snapshot(1, {0: HOT}, load_known=False), [GuardCode.LOAD_UNKNOWN]),
        (snapshot(1, {0: HOT}, {"enabled": False, "maxSegments": 1}), [GuardCode.DISABLED]),
        (snapshot(1, {0: HOT}, {"maxSegments": 1}), [GuardCode.MAX_SEGMENTS]),
        (snapshot(1, None, {"maxSegments": 1}), [LOW_LOAD, GuardCode.MAX_SEGMENTS]),
        (snapshot(1, {0: HOT}, operations_in_flight=1), [GuardCode.OPERATION_IN_FLIGHT]),
        (snapshot(2, {0: HOT, 1: HOTTER}, backoffs={("SPLIT", 0): FAILED}), [GuardCode.OPERATION_FAILED]),
        (snapshot(2, {0: load(), 1: HOT}, backoffs={("SPLIT", 1): FAILED}), [LOW_LOAD]),
    ],
)
def test_obstacles_of_the_first_segment(case: Snapshot, expected: list[str]) -> None:
    obstacles = find_split_obstacles(case, case.layout.get(0), NOW_MS)
    assert [obstacle.guard or obstacle.text for obstacle in obstacles] == expected


def test_cooldown_says_when_it_ends() -> None:
    case = snapshot(1, {0: HOT}, last_split_at_ms=NOW_MS - 10_000)
    (obstacle,) = find_split_obstacles(case, case.layout.get(0), NOW_MS)
    assert (obstacle.guard, obstacle.until_ms) == (GuardCode.SPLIT_COOLDOWN, NOW_MS + 50_000)
