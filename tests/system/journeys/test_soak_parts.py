"""The soak test's checks detect planted errors and accept correct histories."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

import pytest

from scalable.domain.subscriptions.key_ranges import ALL_HASHES, Hashes, KeyRange
from tools.soak import command
from tools.soak.invariants import InvariantChecker, Ownership, Snapshot, build_snapshot
from tools.soak.journal import Entry, EntryKind, Journal, JournalReader
from tools.soak.verification import (
    DeliveryReport,
    checkpointed,
    received,
    sent,
    unfenced_acks,
    verify_checkpoint,
    verify_queue,
    verify_stream,
)

pytestmark = pytest.mark.nightly

Verifier = Callable[[set[tuple[str, int]], Sequence[Sequence[Entry]]], DeliveryReport]
PRODUCED = {("a", number) for number in range(4)} | {("b", 0)}


def delivery(at: float, key: str, number: int, offset: int | None = None, *, segment_id: int = 0) -> Entry:
    position = [segment_id, number if offset is None else offset]
    return Entry(at, EntryKind.RECEIVED, [key, number, *position])


def commit(at: float, data: object) -> Entry:
    return Entry(at, EntryKind.COMMITTED, data)


ONE = [delivery(1, "a", 0), delivery(2, "a", 1), commit(3, [[0, 0], [0, 1]])]
OTHER = [
    delivery(4, "a", 2),
    delivery(5, "b", 0, 0, segment_id=1),
    delivery(6, "a", 3),
    commit(7, [[0, 2], [1, 0], [0, 3]]),
]


def error_counts(report: DeliveryReport) -> tuple[int, int, int]:
    return report.lost, report.reordered, report.duplicated


def test_ordered_handover_passes() -> None:
    assert error_counts(verify_stream(PRODUCED, [ONE, OTHER])) == (0, 0, 0)
    assert received([ONE, OTHER]) == PRODUCED


def test_acknowledgement_by_replaced_consumer_is_reported() -> None:
    joined, started = Entry(0, EntryKind.JOINED, None), Entry(0, EntryKind.STARTED, None)
    assert unfenced_acks([[joined, *ONE, started]]) == [
        f"a replaced consumer acknowledged 0:{offset}" for offset in (0, 1)
    ]
    assert not unfenced_acks([[joined, started, *ONE]])
    assert not unfenced_acks([[*ONE[:2], joined, ONE[2], started]])  # confirmed just before the takeover


def test_lost_message_is_reported() -> None:
    report = verify_stream(PRODUCED, [ONE, OTHER[1:]])
    assert report.lost == 1
    assert "a: 2 was never delivered" in report.examples
    assert verify_queue(PRODUCED, [ONE, OTHER[1:]]).lost == 1


def test_reordering_is_reported_for_streams_only() -> None:
    late = [delivery(4, "a", 3), delivery(5, "a", 2), delivery(6, "b", 0, 0, segment_id=1)]
    assert error_counts(verify_stream(PRODUCED, [ONE, late])) == (0, 1, 0)
    assert error_counts(verify_queue(PRODUCED, [ONE, late])) == (0, 0, 0)


def test_unacknowledged_messages_may_be_redelivered_in_order() -> None:
    again = [delivery(8, "a", 2), delivery(9, "a", 3)]
    unacked = OTHER[:-1]
    assert error_counts(verify_stream(PRODUCED, [ONE, [*unacked, *again]])) == (0, 0, 0)
    from_the_start = [delivery(3, "a", 0), *OTHER]
    assert error_counts(verify_stream(PRODUCED, [ONE[:2], from_the_start])) == (0, 1, 0), "1 was skipped"


@pytest.mark.parametrize("verify", [verify_stream, verify_queue])
def test_redelivery_after_ack_is_reported(verify: Verifier) -> None:
    again = [delivery(8, "a", 3)]
    report = verify(PRODUCED, [ONE, OTHER, again])
    assert (report.lost, report.duplicated) == (0, 1)


def test_individual_ack_covers_only_its_offset() -> None:
    first = [delivery(1, "a", 1), commit(2, [[0, 1]])]
    rest = [
        delivery(3, "a", 0),
        delivery(4, "a", 0),
        delivery(5, "a", 2),
        delivery(6, "a", 3),
        delivery(7, "b", 0, 9),
    ]
    assert error_counts(verify_queue(PRODUCED, [first, rest])) == (0, 0, 0)
    assert error_counts(verify_queue(PRODUCED, [first, [*rest, delivery(8, "a", 1)]])) == (0, 0, 1)


def test_message_stored_twice_is_reported() -> None:
    assert error_counts(verify_stream(PRODUCED, [ONE, OTHER, [delivery(8, "b", 0, 1, segment_id=1)]])) == (
        0,
        0,
        1,
    )


def test_crash_rolls_back_to_last_checkpoint() -> None:
    first_run = [Entry(0, EntryKind.STARTED, None), delivery(1, "a", 0), commit(2, {}), delivery(3, "a", 1)]
    second_run = [
        Entry(4, EntryKind.STARTED, None),
        *(delivery(5, "a", number) for number in (1, 2, 3)),
        delivery(6, "b", 0),
    ]
    assert error_counts(verify_checkpoint(PRODUCED, [[*first_run, *second_run, commit(7, {})]])) == (0, 0, 0)
    assert verify_checkpoint(PRODUCED, [[*first_run, *second_run]]).lost == 4
    assert checkpointed([[*first_run, *second_run]]) == {("a", 0)}, "only checkpointed messages count"
    doubled = [delivery(5, "a", 0), *second_run[1:]]
    assert error_counts(
        verify_checkpoint(PRODUCED, [[*first_run, second_run[0], *doubled, commit(7, {})]])
    ) == (0, 0, 1)
    skipped = [second_run[0], delivery(5, "a", 2), delivery(5, "a", 1), *second_run[3:], commit(7, {})]
    assert verify_checkpoint(PRODUCED, [[*first_run, *skipped]]).reordered == 1


def test_journal_skips_truncated_line(tmp_path: Path) -> None:
    path = tmp_path / "journal"
    reader = JournalReader(path)
    assert reader.read() == []
    Journal(path).record_sent("a", 0)
    with path.open("ab") as file:
        file.write(b'[1.5, "sent", ["a"')
    assert sent([reader.read()]) == {("a", 0)}
    Journal(path).record_sent("a", 1)
    assert sent([reader.read()]) == {("a", 1)}
    assert sent([reader.lines]) == {("a", 0), ("a", 1)}
    assert path.stat().st_mode & 0o777 == 0o600


def owned(
    segment_id: int,
    owner: str,
    hashes: Hashes = ALL_HASHES,
    *,
    generation: int = 1,
    next_owner: str | None = None,
) -> Ownership:
    return Ownership(KeyRange(segment_id, hashes), owner, next_owner, generation)


BALANCED = Snapshot(
    incarnation=1,
    term=2,
    generation=5,
    consumers=("x", "y"),
    owned=(owned(1, "x"), owned(2, "y")),
    parents={0: (), 1: (0,), 2: (0,), 3: (1, 2)},
    backlogs={KeyRange(0): 0, KeyRange(1): 7, KeyRange(2): 7},
)


def violations(*snapshots: Snapshot) -> list[str]:
    rules = InvariantChecker()
    for snapshot in snapshots:
        rules.check(snapshot)
    assert rules.snapshots == len(snapshots)
    return rules.violations


def test_balanced_assignment_passes() -> None:
    later = replace(BALANCED, term=3, generation=6, owned=(owned(1, "x", generation=2), owned(2, "y")))
    assert violations(BALANCED, BALANCED, later, later) == []


def test_two_owners_are_reported() -> None:
    both = replace(BALANCED, owned=(owned(1, "x", (0, 7)), owned(1, "y", (7, 8)), owned(1, "z", (9, 9))))
    assert violations(both) == ["keys of 1 have two owners: x, y"]


def test_child_assigned_before_ancestor_drains_is_reported() -> None:
    grandchild = replace(BALANCED, owned=(owned(3, "x"),), backlogs={KeyRange(0, (7, 7)): 2})
    assert violations(grandchild) == ["3 has an owner while its ancestor 0 has 2 messages left"]
    assert violations(replace(grandchild, backlogs={})) == [], "a pruned ancestor has no backlog"
    assert violations(replace(grandchild, owned=(owned(3, "x", (0, 6)),))) == [], "other keys may go on"


@pytest.mark.parametrize(
    "worse",
    [
        replace(BALANCED, term=1),
        replace(BALANCED, generation=4),
        replace(BALANCED, owned=(owned(1, "x", (0, 7), generation=0), owned(2, "y"))),
    ],
)
def test_decreasing_term_or_generation_is_reported(worse: Snapshot) -> None:
    (violation,) = violations(BALANCED, worse)
    assert "back to" in violation


def test_imbalance_is_reported_only_when_stable() -> None:
    uneven = replace(BALANCED, owned=(owned(1, "x"), owned(2, "x")))
    moving = replace(BALANCED, owned=(owned(1, "x"), owned(2, "x", next_owner="y")))
    assert violations(uneven) == [], "a single snapshot may show a transient state"
    assert violations(moving, moving) == []
    (violation,) = violations(uneven, uneven)
    assert "unevenly" in violation
    assert (
        violations(replace(BALANCED, consumers=(), owned=()), replace(BALANCED, consumers=(), owned=())) == []
    )


def test_snapshot_is_built_from_rest_responses() -> None:
    hashes = {"start": 0, "end": 65535}
    unit = {"segmentId": 1, "hashes": hashes, "generation": 3, "nextOwner": None}
    snapshot = build_snapshot(
        {
            "incarnation": 4,
            "segments": {
                "0": {"parentIds": [], "hashRange": {"start": 0, "end": 65535}},
                "1": {"parentIds": [0], "hashRange": {"start": 0, "end": 65535}},
            },
        },
        {
            "leader": {"term": 2, "url": None},
            "generation": 9,
            "waitsFor": {"1": [0]},
            "consumers": [
                {"consumerName": "y", "connected": True, "units": []},
                {"consumerName": "x", "connected": True, "units": [unit]},
            ],
        },
        {
            "type": "STREAM",
            "exclusive": False,
            "keyRanges": [{"segmentId": 0, "hashes": hashes, "msgBacklog": 7, "msgPending": 2}],
        },
    )
    assert snapshot.consumers == ("x", "y")
    assert snapshot.owned == (owned(1, "x", generation=3),)
    assert violations(snapshot) == [
        "1 has an owner while its ancestor 0 has 5 messages left",
        "1 has an owner while it waits for (0,)",
    ]


@pytest.mark.parametrize("minutes", ["0", "-1", "x", "1441", "nan"])
def test_invalid_duration_is_rejected(minutes: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="2"):
        command.parse([f"--minutes={minutes}"])
    assert "is not a number of minutes" in capsys.readouterr().err
