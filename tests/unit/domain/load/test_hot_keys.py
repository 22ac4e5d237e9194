"""Size and error bounds of the hot-key sketch."""

from collections import Counter

from hypothesis import given
from hypothesis import strategies as st

from scalable.domain.load import MAX_KEY_LENGTH, HotKeys, abbreviate_key

KEYS = st.lists(st.sampled_from([f"k{number}" for number in range(12)]), max_size=200)


def check(sketch: HotKeys, truth: Counter[str], capacity: int) -> None:
    """Compare a sketch with the exact counts."""
    assert sketch.seen == truth.total()
    assert len(sketch.counts) <= capacity
    for key in truth:
        assert sketch.counts.get(key, 0) <= truth[key] <= sketch.counts.get(key, 0) + sketch.error


@given(parts=st.lists(KEYS, max_size=6), capacity=st.integers(1, 12), limit=st.integers(1, 6))
def test_counts_are_within_error_bound(parts: list[list[str]], capacity: int, limit: int) -> None:
    combined, merged, truth = HotKeys(capacity), HotKeys(capacity), Counter[str]()
    for keys in parts:
        part = HotKeys(capacity)
        part.add(keys)
        combined.add(keys)
        truth.update(keys)
        check(part, Counter(keys), capacity)
        merged.merge(part.counts, seen=part.seen, error=part.error)
    check(combined, truth, capacity)
    check(merged, truth, capacity)
    check(merged.top(limit), truth, limit)
    assert merged.error * (capacity + 1) <= merged.seen


def test_hot_key_is_found_among_thousands() -> None:
    sketch = HotKeys()
    for number in range(20_000):
        sketch.add(["hot" if number % 3 == 0 else f"k{number}"])
    (key,) = sketch.top(1).counts
    assert key == "hot"


def test_abbreviated_keys_are_short_and_distinct() -> None:
    long = ["x" * 300 + str(number) for number in range(2)]
    assert abbreviate_key("short") == "short"
    assert abbreviate_key(long[0]) != abbreviate_key(long[1])
    assert all(len(abbreviate_key(key)) <= MAX_KEY_LENGTH for key in long)
