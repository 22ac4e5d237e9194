"""Quantities as people type them."""

import pytest

from scalable.domain.units import COUNT, SIZE


def test_thousands_may_have_commas() -> None:
    assert SIZE.parse("1,000 MB") == SIZE.parse("1 gb") == 10**9
    assert COUNT.parse("1,250,000") == 1_250_000


@pytest.mark.parametrize(
    ("text", "advice"), [("10 Gb", "means bits"), ("1,5 GB", "such as"), ("-1 GB", "cannot be negative")]
)
def test_slip_is_refused_with_advice(text: str, advice: str) -> None:
    with pytest.raises(ValueError, match=advice):
        SIZE.parse(text)
