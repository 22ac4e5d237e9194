"""A subscription's status says early that its consumers fall behind."""

import pytest

from scalable.domain.pace import Pace, judge_pace
from scalable.domain.sizing import Need


@pytest.mark.parametrize(
    ("lag_seconds", "threshold_seconds", "need", "ack_rate", "pace"),
    [
        (24, 30, "falling_behind", 19, "falling_behind"),
        (24, 30, "falling_behind", 24, "falling_behind"),
        (24, 30, "settling", 19, "falling_behind"),
        (24, 30, None, 19, "falling_behind"),
        (24, 30, "catching_up", 40, "behind"),
        (24, 30, "few_keys", 25, "behind"),
        (2, 30, "keeping_up", 19, "keeping_up"),
        (10, 30, "keeping_up", 19, "keeping_up"),
        (300, 3_600, "keeping_up", 19, "falling_behind"),
        (300, 3_600, "keeping_up", 25, "keeping_up"),
        (2, -1, "settling", 19, "keeping_up"),
    ],
)
def test_pace_of_25_messages_per_second(
    lag_seconds: int, threshold_seconds: int, need: Need | None, ack_rate: float, pace: Pace
) -> None:
    judged = judge_pace(
        lag_ms=lag_seconds * 1000,
        threshold_ms=threshold_seconds * 1000,
        need=need,
        ack_rate=ack_rate,
        msg_rate_in=25,
    )

    assert judged == pace
