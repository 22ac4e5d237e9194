"""The suggested consumer count."""

import pytest

from scalable.domain.subscriptions.backlog import Consumption


@pytest.mark.parametrize(
    ("rate_in", "ack_rate", "backlog", "lag_ms", "expected"),
    [
        pytest.param(500, 400, 30_000, 60_000, 6, id="falling behind"),
        pytest.param(9_000, 400, 900_000, 60_000, 8, id="growth is limited"),
        pytest.param(0, 400, 3_000, 60_000, 4, id="catching up"),
        pytest.param(900, 0, 90_000, 60_000, 4, id="no progress"),
        pytest.param(800, 800, 1, 60_000, 4, id="one stuck message"),
        pytest.param(300, 300, 10, 50, 2, id="spare capacity"),
        pytest.param(0, 0, 0, 0, 1, id="idle"),
    ],
)
def test_suggestion_for_four_consumers(
    rate_in: int, ack_rate: int, backlog: int, lag_ms: int, expected: int
) -> None:
    measured = Consumption(consumers=4, backlog=backlog, lag_ms=lag_ms, ack_rate=ack_rate)
    capacity = measured.update_capacity(200)
    assert measured.suggest_consumers(msg_rate_in=rate_in, capacity=capacity, limit=None) == expected
