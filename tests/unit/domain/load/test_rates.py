"""Rate validation and material changes."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from scalable.domain.errors import MalformedLoadReport
from scalable.domain.load import METRICS, SegmentRates
from tests.support.load import is_material

rates = st.builds(SegmentRates, *[st.floats(0, 1e12)] * 4)


@pytest.mark.parametrize(
    ("before", "after", "written"),
    [
        pytest.param(1000, 1300, True, id="large rise"),
        pytest.param(1000, 1100, False, id="small rise"),
        pytest.param(1000, 700, True, id="large fall"),
        pytest.param(0, 1, True, id="from zero"),
        pytest.param(1, 0, True, id="to zero"),
        pytest.param(0, 0, False, id="stays zero"),
        pytest.param(1000, 1250, False, id="exactly the threshold upwards"),
        pytest.param(1000, 750, False, id="exactly the threshold downwards"),
    ],
)
@pytest.mark.parametrize("metric", range(4))
def test_material_changes(before: float, after: float, written: bool, metric: int) -> None:
    def only(rate: float) -> SegmentRates:
        return SegmentRates(*(rate if position == metric else 5.0 for position in range(4)))

    assert is_material(only(before), only(after)) is written


@given(rates)
def test_first_report_is_material_and_repeat_is_not(current: SegmentRates) -> None:
    assert is_material(None, current)
    assert not is_material(current, current)


@pytest.mark.parametrize("rate", [float("nan"), float("inf"), -float("inf"), -1.0, -1e-9])
@pytest.mark.parametrize("metric", range(4))
def test_negative_and_non_finite_rates_are_rejected(rate: float, metric: int) -> None:
    with pytest.raises(MalformedLoadReport) as caught:
        SegmentRates(*(rate if position == metric else 0.0 for position in range(4)))
    assert METRICS[metric] in caught.value.problem
