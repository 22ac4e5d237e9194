"""Balancing consumers within a topic and across topics."""

from hypothesis import given
from hypothesis import strategies as st

from scalable.domain.keyspace import KEYSPACE_SIZE, MAX_HASH
from scalable.domain.subscriptions.assignment import plan_transfers
from scalable.domain.subscriptions.balance import divide_work, match_helpers, spread_evenly
from scalable.domain.subscriptions.key_ranges import KeyRange, by_segment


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


@given(
    st.lists(st.dictionaries(st.integers(0, MAX_HASH), st.floats(1, 1e6)), min_size=1, max_size=3),
    st.integers(1, 20),
)
def test_shares_cover_each_hash_once(weights: list[dict[int, float]], count: int) -> None:
    shares = divide_work({KeyRange(key): each for key, each in enumerate(weights)}, count)
    parts = by_segment(part for share in shares for part in share)
    assert len(shares) <= count
    for key in range(len(weights)):
        assert parts[key] == KeyRange(key).divide(part.hashes[0] for part in parts[key])


def test_hot_key_gets_a_share_and_the_rest_is_even() -> None:
    weights = spread_evenly(KeyRange(0), 3_000) | {7: 9_000}
    hot, *others = divide_work({KeyRange(0): weights}, 5)
    assert hot == [KeyRange(0, (7, 7))]
    assert [round(KEYSPACE_SIZE / sum(part.size for part in share)) for share in others] == [4] * 4


def test_helpers_go_where_the_work_is() -> None:
    helpers = match_helpers({"a": 400, "b": 200, "c": 50, "d": 0}, "wxyz")
    assert {name: len(each) for name, each in helpers.items()} == {"a": 3, "b": 1}
