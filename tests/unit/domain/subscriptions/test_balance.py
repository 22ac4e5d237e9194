"""Balancing consumers within a topic and across topics."""

from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from scalable.domain.keyspace import KEYSPACE_SIZE, MAX_HASH
from scalable.domain.subscriptions.assignment import Ownership, plan_transfers
from scalable.domain.subscriptions.balance import AssignmentPlan, divide_work, match_helpers, spread_evenly
from scalable.domain.subscriptions.key_ranges import KeyRange, by_segment
from scalable.domain.topics import Layout
from tests.support.layouts import NOW_MS, merge, split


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


@pytest.mark.parametrize("seed", range(20))
def test_range_gets_ahead_only_of_its_own_consumers_pinned_ranges(seed: int) -> None:
    random, layout = Random(seed), split(merge(split(Layout.initial(2, now_ms=NOW_MS), 0), 3, 1), 4)
    plan = AssignmentPlan(
        layout=layout,
        consumers=frozenset("ab"),
        owned={KeyRange(segment_id): Ownership() for segment_id in layout.segments},
        drained=set(),
        shares_segments=True,
        multi_topic=False,
        spare_divisions=30,
    )
    for _ in range(60):
        plan.rebalance()
        owned = [key for key, each in plan.owned.items() if each.owner]
        for key in plan.owned.keys() - plan.drained:
            earlier = [KeyRange(each, key.hashes) for each in layout.ancestors(key.segment_id)]
            holders = {
                each.owner if each.is_pinned else None
                for other, each in plan.owned.items()
                if other not in plan.drained and any(map(other.overlaps, earlier))
            }
            if holders:
                assert plan.owned[key].owner == (holders.pop() if len(holders) == 1 else None)
        key, choice = random.choice(owned), random.random()
        if choice < 0.05:
            plan.consumers = frozenset(random.sample("abc", 2))
        elif choice < 0.15:
            plan.owned[key] = plan.owned[key].restarted()
        elif choice < 0.3 or not plan.is_sealed(key):
            plan.move(key, random.choice(sorted(plan.consumers)))
        elif choice < 0.4 and key in plan.list_readable():
            plan.drained.add(key)
        else:
            plan.pin(key, [random.randint(*key.hashes)])


def test_owners_of_a_shared_parent_each_continue_in_their_part_of_its_children() -> None:
    halves = dict(zip(KeyRange(0).divide([0x8000]), "ab", strict=True))
    plan = AssignmentPlan(
        layout=split(Layout.initial(1, now_ms=NOW_MS), 0),
        consumers=frozenset("ab"),
        owned={key: Ownership(halves.get(key)) for key in (*halves, KeyRange(1), KeyRange(2))},
        drained=set(),
        shares_segments=True,
        multi_topic=False,
        spare_divisions=30,
    )
    for key in halves:
        plan.pin(key, range(*key.span, 10))
        plan.rebalance()
    assert {key: each.owner for key, each in plan.owned.items()} == {
        KeyRange(segment_id, key.hashes): name for segment_id in range(3) for key, name in halves.items()
    }


def test_pin_divides_only_the_descendants_that_also_wait_for_another_consumer() -> None:
    layout, owners = merge(split(Layout.initial(2, now_ms=NOW_MS), 0), 3, 1), {0: "a", 1: "b"}
    plan = AssignmentPlan(
        layout=layout,
        consumers=frozenset("ab"),
        owned={KeyRange(key): Ownership(owners.get(key)) for key in layout.segments},
        drained=set(),
        shares_segments=True,
        multi_topic=False,
        spare_divisions=30,
    )
    plan.pin(KeyRange(0), [7])
    assert {key.segment_id for key in plan.owned if not key.is_whole} == {0, 4}
