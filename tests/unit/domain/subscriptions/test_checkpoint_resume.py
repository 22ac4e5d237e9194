"""Resuming from checkpoints after data was deleted, and merging checkpoints."""

import pytest

from scalable.domain.errors import InvalidParameter
from scalable.domain.subscriptions.checkpoint import Checkpoint, SegmentExtent, merge
from scalable.domain.subscriptions.resumption import PrunedExtent, Skipped, pass_earlier_segments, resume

EXTENTS = {1: SegmentExtent(0, 4, True), 2: SegmentExtent(2, 5, False), 3: SegmentExtent(0, 1, False, (1,))}
PRUNED = {0: PrunedExtent(10, (1, 2))}


@pytest.mark.parametrize(
    ("positions", "lost_ids", "skipped_ids"), [({1: 2}, (), []), ({1: 2}, (0,), [0]), ({0: 3, 1: 2}, (), [0])]
)
def test_group_has_not_lost_a_merge_parent_that_was_pruned_before_it_joined(positions, lost_ids, skipped_ids):
    extents = {1: SegmentExtent(0, 4, True), 2: SegmentExtent(0, 1, False, (1,))}
    pruned = {0: PrunedExtent(10, (2,))}

    checkpoint = pass_earlier_segments(Checkpoint(7, positions), pruned, lost_ids)

    assert [gap.segment_id for gap in resume(checkpoint, extents, pruned).skipped] == skipped_ids


def test_pruned_position_resumes_at_successors() -> None:
    resumption = resume(Checkpoint(7, {0: 3}), EXTENTS, PRUNED)
    assert resumption.skipped == (Skipped(0, (1, 2)),)
    assert resumption.positions == {1: 0, 2: 2, 3: 0}


def test_fully_read_pruned_segment_is_not_reported() -> None:
    extents = {**EXTENTS, 2: SegmentExtent(0, 5, False)}
    assert resume(Checkpoint(7, {0: 10}), extents, PRUNED).skipped == ()


def test_unread_pruned_descendant_is_reported() -> None:
    pruned = {**PRUNED, 4: PrunedExtent(0, ()), 1: PrunedExtent(4, (3,))}
    extents = {key: EXTENTS[key] for key in (2, 3)}
    resumption = resume(Checkpoint(7, {0: 10}), extents, pruned)
    assert resumption.skipped == (Skipped(1, (3,)), Skipped(2, (2,)))


def test_one_report_covers_pruned_descendants() -> None:
    pruned = {**PRUNED, 1: PrunedExtent(4, (3,))}
    resumption = resume(Checkpoint(7, {0: 9, 2: 2}), {key: EXTENTS[key] for key in (2, 3)}, pruned)
    assert resumption.skipped == (Skipped(0, (2, 3)),)


def test_empty_checkpoint_reports_oldest_pruned_segment() -> None:
    resumption = resume(Checkpoint(7, {}), {key: EXTENTS[key] for key in (2, 3)}, {1: PrunedExtent(4, (3,))})
    assert resumption.skipped == (Skipped(1, (3,)), Skipped(2, (2,)))


def test_entry_implies_ancestors_were_read() -> None:
    resumption = resume(Checkpoint(7, {3: 0, 2: 5}), EXTENTS, PRUNED)
    assert (resumption.positions[1], sorted(resumption.ended)) == (4, [1])


def test_position_past_end_is_rejected() -> None:
    with pytest.raises(InvalidParameter):
        resume(Checkpoint(7, {2: 6}), EXTENTS, PRUNED)


def test_merge_takes_highest_positions_of_one_incarnation() -> None:
    assert merge([Checkpoint(7, {1: 4, 2: 3}), Checkpoint(7, {2: 5})]) == Checkpoint(7, {1: 4, 2: 5})
    with pytest.raises(InvalidParameter):
        merge([Checkpoint(7, {}), Checkpoint(8, {})])
