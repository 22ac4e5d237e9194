"""Balancing consumers across topics."""

from hypothesis import given
from hypothesis import strategies as st

from scalable.domain.subscriptions.assignment import plan_transfers


@given(st.lists(st.integers(0, 9), min_size=1, max_size=12), st.integers(1, 6))
def test_transfers_even_out_totals_and_keep_topics_balanced(sizes: list[int], members: int) -> None:
    counts = {
        topic: {str(member): len(range(member, size, members)) for member in range(members)}
        for topic, size in enumerate(sizes)
    }
    while transfers := plan_transfers(counts):
        for topic, source, target in transfers:
            counts[topic][source] -= 1
            counts[topic][target] += 1
    totals = {name: sum(shares[name] for shares in counts.values()) for name in counts[0]}
    for shares in (totals, *counts.values()):
        assert max(shares.values()) - min(shares.values()) <= 1
