"""The conditions of a search."""

from hypothesis import example, given
from hypothesis import strategies as st

from scalable.domain.search_conditions import Condition, format_equality, parse_condition


@given(st.text())
@example('"DE"')
@example("=1")
@example("x and b=1")
def test_any_value_can_be_searched_for_exactly(value: str) -> None:
    assert parse_condition(format_equality("a.b", value)) == Condition("a.b", value, "=")
