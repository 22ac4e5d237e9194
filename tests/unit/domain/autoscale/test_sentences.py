"""The words for a decision."""

from typing import Any

import pytest

from scalable.domain.autoscale.decision import Decision, Guard, GuardCode
from scalable.domain.autoscale.evaluate import Snapshot, decide
from scalable.domain.autoscale.sentences import add_summary
from scalable.domain.load import Peak, SegmentRates
from tests.unit.domain.autoscale.cases import NOW_MS, load, snapshot

RECOMMENDED = {"profile": "recommended"}


def summarize(case: Snapshot) -> Any:
    return add_summary(decide(case, NOW_MS).explanation)["summary"]


@pytest.mark.parametrize("code", GuardCode)
def test_every_guard_has_a_sentence(code: GuardCode) -> None:
    decision = Decision(rule="cold", at_ms=0, epoch=0, held_by=(Guard(code, "cold", (1, 2), 1, 2),))
    (reason,) = add_summary(decision.explanation)["summary"]["reasons"]
    assert code not in reason


@pytest.mark.parametrize(
    ("case", "title", "reason"),
    [
        (snapshot(), "No change needed", "No segment needs to split or merge."),
        (
            snapshot(1, {0: load(1, 6e7)}),
            "Split segment 0",
            "Segment 0 receives 60 MB/s (split threshold: 50 MB/s).",
        ),
        (
            snapshot(stream_consumers={"s": 2}),
            "Split segment 0",
            "Subscription s has 2 consumers for 1 segment.",
        ),
        (
            snapshot(6, None, RECOMMENDED | {"minSegments": 12}),
            "Split segments 0, 1, 2 and 3 more",
            "The policy needs at least 12 segments, and the topic has 6.",
        ),
        (
            snapshot(2, {0: load(at_ms=NOW_MS), 1: load()}),
            "Merge of segments 0 and 1 on hold",
            "The load must stay low for 5 min.",
        ),
    ],
)
def test_decision_has_a_title_and_a_reason(case: Snapshot, title: str, reason: str) -> None:
    summary = summarize(case)
    assert (summary["title"], summary["reasons"][-1]) == (title, reason)


def test_load_above_the_threshold_is_not_given_as_the_reason_for_a_merge() -> None:
    peaks = {0: [Peak(SegmentRates(9_999), NOW_MS + 1)], 1: []}
    summary = summarize(snapshot(2, None, RECOMMENDED, peaks=peaks, last_merge_at_ms=NOW_MS))
    assert summary["reasons"] == ["The cooldown after the last merge has not ended."]
    assert "has reached 9,999 msg/s, too much to merge" in summary["notes"][-1]


def test_decision_of_a_later_version_is_described_by_its_codes() -> None:
    guard = Guard(GuardCode.DISABLED, "weather").to_json() | {"guard": "RAIN", "duration": 5}
    fired = guard | {"metric": "wind"}
    move = {"action": "MOVE", "segmentIds": [1], "fired": fired}

    summary = add_summary({**move, "actions": [move], "heldBy": [guard]})["summary"]

    assert summary["title"] == "Move segment 1"
    assert summary["reasons"] + summary["notes"] == ["The rule weather applies.", "The guard RAIN applies."]
