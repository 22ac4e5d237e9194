"""Permit calculation for flow control."""

from hypothesis import given
from hypothesis import strategies as st

from scalable.client.consumer.base import permits_due

PREFETCH = st.integers(1, 10_000)


@given(PREFETCH, st.integers(0, 20_000))
def test_permits_refill_prefetch_once_half_is_consumed(prefetch: int, outstanding: int) -> None:
    """`outstanding` can exceed `prefetch`, because a shared limit shrinks as segments are added."""
    permits = permits_due(prefetch, outstanding)
    assert permits in {0, prefetch - outstanding}
    assert (permits > 0) is (2 * outstanding <= prefetch)


@given(PREFETCH)
def test_idle_consumer_grants_full_prefetch(prefetch: int) -> None:
    assert permits_due(prefetch, 0) == prefetch
