"""A report's advice follows from the topic's own policy."""

from typing import Any

import pytest

from scalable.domain.autoscale.policy import resolve, validate
from scalable.domain.reports import recommend
from tests.support.reports import AT_LIMIT, topic_day

Fields = dict[str, Any]
LATE = {"most_segments": 6, "peak_demand": 3.2, "overloaded_minutes": 10, "late_minutes": 10}
OVERSIZED = {"fewest_segments": 8, "most_segments": 8, "segment_hours": 8, "peak_demand": 1}


@pytest.mark.parametrize(
    ("day", "policy", "changes"),
    [
        (AT_LIMIT, {"maxSegments": 2}, {"maxSegments": 4}),
        (AT_LIMIT, {"enabled": False}, {"enabled": True}),
        (LATE, {"maxSegments": 6}, {"minSegments": 4}),
        (LATE, {"maxSegments": 3}, {"minSegments": 3}),
        (OVERSIZED, {"minSegments": 8}, {"minSegments": 2}),
        (OVERSIZED, {"enabled": False}, {"enabled": True}),
    ],
)
def test_advice_is_valid_and_ends_once_followed(day: Fields, policy: Fields, changes: Fields) -> None:
    advice = recommend(topic_day(**day), resolve(policy).policy)
    assert advice is not None
    assert advice.changes == changes
    followed = resolve(policy | changes).policy
    validate(followed)
    assert recommend(topic_day(**day), followed) is None


@pytest.mark.parametrize(
    ("day", "policy"),
    [
        pytest.param({}, {"enabled": False}, id="well sized"),
        pytest.param(OVERSIZED, {}, id="already free to merge"),
        pytest.param({**LATE, "minutes": 1_440}, {}, id="short overload"),
        pytest.param(AT_LIMIT, {"maxSegments": 2, "splitMsgRateInThreshold": 50_000}, id="new threshold"),
        pytest.param(AT_LIMIT, {"maxSegments": 2, "splitTargetShare": 0}, id="invalid policy"),
    ],
)
def test_no_advice_without_a_reason(day: Fields, policy: Fields) -> None:
    assert recommend(topic_day(**day), resolve(policy).policy) is None


@pytest.mark.parametrize(
    ("day", "limit", "cause"),
    [({"hot_key_minutes": 15}, 2, "hot_key"), ({"most_segments": 1}, 1, "max_segments")],
)
def test_hot_key_and_total_order_get_no_policy_change(day: Fields, limit: int, cause: str) -> None:
    advice = recommend(topic_day(**AT_LIMIT | day), resolve({"maxSegments": limit}).policy)
    assert advice is not None
    assert (advice.cause, advice.changes) == (cause, {})


def test_hot_key_is_not_blamed_for_more_than_the_overload() -> None:
    advice = recommend(topic_day(hot_key_minutes=5, overloaded_minutes=3.2), resolve().policy)
    assert advice is not None
    assert "for 3 minutes" in advice.finding
