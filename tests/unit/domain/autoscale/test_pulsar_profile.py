"""The `pulsar-5.0` profile makes the same decisions as Apache Pulsar 5.0."""

from collections.abc import Mapping
from typing import Any

import pytest

from scalable.domain.autoscale.decision import Action
from scalable.domain.autoscale.evaluate import Decision, Merge, Rebucket, Snapshot, Split, decide
from scalable.domain.load import LoadRecord
from scalable.domain.topics import Layout
from tests.unit.domain.autoscale.cases import MINUTE_MS, NOW_MS, OLD_MS, load, snapshot

HALF_A_MINUTE_AGO = NOW_MS - MINUTE_MS // 2


def pulsar(
    segments: int | Layout,
    loads: Mapping[int, LoadRecord] | None = None,
    policy: Mapping[str, Any] | None = None,
    *,
    budget: int = 4,
    **rest: Any,
) -> Snapshot:
    """Build a `pulsar-5.0` snapshot whose segments share `budget` entry buckets."""
    layout = (
        segments if isinstance(segments, Layout) else Layout.initial(segments, OLD_MS, bucket_budget=budget)
    )
    return snapshot(layout, loads, {"profile": "pulsar-5.0", **(policy or {})}, **rest)


def consumers(*counts: int) -> dict[str, int]:
    return {f"s{number}": count for number, count in enumerate(counts)}


TWO_BUSY = {0: load(1_500), 1: load(2_000)}
ANCIENT_COLD = {0: load(), 1: load()}
FRESH_COLD = {0: load(at_ms=NOW_MS), 1: load(at_ms=NOW_MS)}
CASES: list[tuple[str, Snapshot, Action | None, str | None]] = [
    ("disabled", pulsar(1, {0: load(1e9)}, {"enabled": False}, stream_consumers=consumers(100)), None, None),
    (
        "more consumers than segments",
        pulsar(2, TWO_BUSY, stream_consumers=consumers(3)),
        Split(1),
        "consumer-count",
    ),
    ("consumers count per subscription", pulsar(2, FRESH_COLD, stream_consumers=consumers(2, 2)), None, None),
    (
        "split cooldown",
        pulsar(
            2,
            {0: load(1_500, at_ms=NOW_MS), 1: load(2_000, at_ms=NOW_MS)},
            stream_consumers=consumers(3),
            last_split_at_ms=HALF_A_MINUTE_AGO,
        ),
        None,
        None,
    ),
    ("enough buckets", pulsar(2, FRESH_COLD, stream_consumers=consumers(4)), None, None),
    (
        "cold topic rebuckets",
        pulsar(1, stream_consumers=consumers(5)),
        Rebucket((0,), 8),
        "below-split-rate-floor",
    ),
    (
        "rebucket cooldown",
        pulsar(1, stream_consumers=consumers(5), last_rebucket_at_ms=HALF_A_MINUTE_AGO),
        None,
        None,
    ),
    (
        "rebucket at max segments",
        pulsar(2, ANCIENT_COLD, {"maxSegments": 2}, stream_consumers=consumers(5)),
        Rebucket((0, 1), 4),
        "at-max-segments",
    ),
    (
        "rebucket up to the limit",
        pulsar(1, stream_consumers=consumers(5_000), max_buckets=8),
        Rebucket((0,), 8),
        "below-split-rate-floor",
    ),
    (
        "at the bucket limit",
        pulsar(1, budget=8, stream_consumers=consumers(5_000), max_buckets=8),
        None,
        None,
    ),
    ("above the split threshold", pulsar(1, {0: load(10_001)}), Split(0), "msgRateIn"),
    ("at the split threshold", pulsar(1, {0: load(10_000)}), None, None),
    ("outbound bytes split", pulsar(1, {0: load(bytes_out=250_000_001)}), Split(0), "bytesRateOut"),
    ("cold neighbours merge", pulsar(2, ANCIENT_COLD), Merge((0, 1)), "cold"),
    (
        "merge window",
        pulsar(2, {0: load(at_ms=NOW_MS - MINUTE_MS), 1: load(at_ms=NOW_MS - MINUTE_MS)}),
        None,
        None,
    ),
    ("unknown load", pulsar(2, {}), None, None),
    ("min segments", pulsar(2, ANCIENT_COLD, {"minSegments": 2}), None, None),
    ("merge cooldown", pulsar(2, ANCIENT_COLD, last_merge_at_ms=NOW_MS - MINUTE_MS), None, None),
    ("neither hot nor cold", pulsar(2, {0: load(1_001), 1: load()}), None, None),
    ("split wins over merge", pulsar(2, {0: load(10_001), 1: load()}), Split(0), "msgRateIn"),
    (
        "merge would lose needed buckets",
        pulsar(2, budget=16, stream_consumers=consumers(12), max_buckets=8),
        None,
        None,
    ),
    (
        "merge keeps enough buckets",
        pulsar(2, budget=16, stream_consumers=consumers(8), max_buckets=8),
        Merge((0, 1)),
        "cold",
    ),
    (
        "merge loses no buckets",
        pulsar(
            2,
            budget=8,
            stream_consumers=consumers(20),
            max_buckets=8,
            last_rebucket_at_ms=HALF_A_MINUTE_AGO,
        ),
        Merge((0, 1)),
        "cold",
    ),
]


@pytest.mark.parametrize(("case", "action", "rule"), [pytest.param(*case, id=name) for name, *case in CASES])
def test_decision_matches_pulsar(case: Snapshot, action: Action | None, rule: str | None) -> None:
    decision = decide(case, NOW_MS)
    assert decision.action == action
    if rule:
        assert decision.rule == rule


def test_non_key_shared_consumers_trigger_splits_but_not_rebuckets() -> None:
    cold = pulsar(1, stream_consumers=consumers(5), bucket_consumers={})
    assert decide(cold, NOW_MS).action is None
    busy = pulsar(1, {0: load(1_500)}, stream_consumers=consumers(5), bucket_consumers={})
    assert decide(busy, NOW_MS).action == Split(0)


@pytest.mark.parametrize(
    ("segments", "consumer_count", "bucket_count"), [(5, 2_600, 512), (8, 4_097, 512), (100, 3_300, 32)]
)
def test_rebucket_is_capped_by_topic_bucket_limit(
    segments: int, consumer_count: int, bucket_count: int
) -> None:
    case = pulsar(segments, stream_consumers=consumers(consumer_count))
    assert decide(case, NOW_MS).action == Rebucket(tuple(range(segments)), bucket_count)


def test_rebucket_cooldown_reports_next_eligible_time() -> None:
    case = pulsar(1, stream_consumers=consumers(5), last_rebucket_at_ms=HALF_A_MINUTE_AGO)
    decision: Decision = decide(case, NOW_MS)
    assert decision.next_eligible_at_ms == NOW_MS + MINUTE_MS // 2
    assert decide(case, NOW_MS + MINUTE_MS // 2).action == Rebucket((0,), 8)
