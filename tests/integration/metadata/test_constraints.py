"""Database constraints and triggers reject invalid layouts and conflicting claims."""

from collections.abc import Callable
from uuid import uuid4

import pytest
from django.db import DatabaseError, IntegrityError, connection, transaction
from django.db.models import QuerySet
from django.utils import timezone

from scalable.domain.names import TopicName
from scalable.domain.topics import Layout
from scalable.metadata import topics
from scalable.metadata.topics import TopicRecord
from scalable.models import Operation, OperationClaim, PrunedSegment, Segment, Topic

pytestmark = [pytest.mark.core, pytest.mark.django_db]

LARGE = 2_000

Corruption = Callable[[TopicRecord], object]


@pytest.fixture
def topic() -> TopicRecord:
    return make_topic("constrained")


def make_topic(name: str, *, segments: int = 4) -> TopicRecord:
    return topics.insert(
        name=TopicName("public", "default", name),
        layout=Layout.initial(segments, now_ms=1_000),
        properties={},
        created_at=timezone.now(),
    )


def check_constraints() -> None:
    """Run the deferred checks without committing."""
    with connection.cursor() as cursor:
        cursor.execute("SET CONSTRAINTS ALL IMMEDIATE")
        cursor.execute("SET CONSTRAINTS ALL DEFERRED")


def rows(topic: TopicRecord, segment_id: int) -> QuerySet[Segment]:
    return Segment.objects.filter(topic_id=topic.incarnation, segment_id=segment_id)


def seal(topic: TopicRecord, segment_id: int) -> None:
    rows(topic, segment_id).update(state="SEALED", sealed_epoch=1, sealed_at=timezone.now())


def add(topic: TopicRecord, segment_id: int, start: int, end: int) -> None:
    Segment.objects.create(
        topic_id=topic.incarnation,
        segment_id=segment_id,
        hash_start=start,
        hash_end=end,
        state="ACTIVE",
        created_epoch=1,
        created_at=timezone.now(),
    )


def add_topic(topic: TopicRecord, name: str, *, epoch: int) -> None:
    Topic.objects.create(
        namespace_id=Topic.objects.get(pk=topic.incarnation).namespace_id,
        name=name,
        epoch=epoch,
        next_segment_id=1,
        created_at=timezone.now(),
    )


def replace_with_gap(topic: TopicRecord) -> None:
    seal(topic, 1)
    add(topic, 4, 16384, 20000)
    add(topic, 5, 20002, 32767)


def move_to_another_topic(topic: TopicRecord) -> None:
    other = make_topic("other")
    Segment.objects.filter(topic_id=other.incarnation).delete()
    rows(topic, 2).update(topic_id=other.incarnation)


GAPS: dict[str, Corruption] = {
    "a segment sealed without children": lambda topic: seal(topic, 1),
    "the first segment sealed without children": lambda topic: seal(topic, 0),
    "the last segment sealed without children": lambda topic: seal(topic, 3),
    "a segment deleted": lambda topic: rows(topic, 2).delete(),
    "all segments deleted": lambda topic: Segment.objects.filter(topic_id=topic.incarnation).delete(),
    "a range that begins later": lambda topic: rows(topic, 1).update(hash_start=16385),
    "a range that ends earlier": lambda topic: rows(topic, 3).update(hash_end=65534),
    "a gap between children": replace_with_gap,
    "a segment moved to another topic": move_to_another_topic,
    "a topic without segments": lambda topic: add_topic(topic, "empty", epoch=0),
}


@pytest.mark.parametrize("corrupt", GAPS.values(), ids=GAPS.keys())
def test_gap_is_rejected_at_commit(topic: TopicRecord, corrupt: Corruption) -> None:
    check_constraints()
    corrupt(topic)
    with pytest.raises(IntegrityError, match="do not cover"):
        check_constraints()


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize(("deleted", "segments"), [(0, 0), (1, 3_000), (150, 4), (500, 1)])
def test_coverage_check_is_linear_with_stale_statistics(deleted: int, segments: int) -> None:
    """The table is analyzed while it is nearly empty or full of dead rows."""
    with transaction.atomic():
        for number in range(deleted):
            make_topic(f"deleted-{number}", segments=segments)
    Topic.objects.filter(name__startswith="deleted").delete()
    with connection.cursor() as cursor:
        cursor.execute("ANALYZE scalable_segment")
    for number in range(6):  # PostgreSQL may cache a generic plan after five executions.
        with transaction.atomic():
            make_topic(f"small-{number}")
    with transaction.atomic():
        make_topic("large", segments=LARGE)
        before = rows_read()
        check_constraints()
        assert rows_read() - before <= 20 * LARGE


def rows_read() -> int:
    """Return the number of segment rows that this transaction has read."""
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_xact_user_tables"
            " WHERE relname = 'scalable_segment'"
        )
        (read,) = cursor.fetchone()
        return int(read)


OVERLAPS: dict[str, Corruption] = {
    "one hash shared": lambda topic: rows(topic, 1).update(hash_end=32768),
    "a child beside its active parent": lambda topic: add(topic, 4, 0, 8191),
    "the same range twice": lambda topic: add(topic, 4, 16384, 32767),
    "the whole space": lambda topic: add(topic, 4, 0, 65535),
}


@pytest.mark.parametrize("corrupt", OVERLAPS.values(), ids=OVERLAPS.keys())
def test_overlap_is_rejected_immediately(topic: TopicRecord, corrupt: Corruption) -> None:
    with pytest.raises(IntegrityError, match="segment_active_ranges_disjoint"), transaction.atomic():
        corrupt(topic)


INVALID_ROWS: dict[str, tuple[str, Corruption]] = {
    "a range outside the space": ("segment_range", lambda topic: rows(topic, 3).update(hash_end=65536)),
    "a range that ends before it starts": ("range", lambda topic: rows(topic, 3).update(hash_end=49151)),
    "sealed without a time": ("segment_state", lambda topic: rows(topic, 1).update(state="SEALED")),
    "active with a sealed epoch": ("segment_state", lambda topic: rows(topic, 1).update(sealed_epoch=1)),
    "a duplicate id": ("segment_unique", lambda topic: add(topic, 0, 0, 0)),
    "a negative epoch": ("topic_counters", lambda topic: add_topic(topic, "negative", epoch=-1)),
    "a decreasing epoch": (
        "cannot decrease",
        lambda topic: Topic.objects.filter(pk=topic.incarnation).update(epoch=-1),
    ),
    "a decreasing revision": (
        "cannot decrease",
        lambda topic: Topic.objects.filter(pk=topic.incarnation).update(revision=0),
    ),
    "a decreasing next segment id": (
        "cannot decrease",
        lambda topic: Topic.objects.filter(pk=topic.incarnation).update(next_segment_id=3),
    ),
}


@pytest.mark.parametrize(("message", "corrupt"), INVALID_ROWS.values(), ids=INVALID_ROWS.keys())
def test_invalid_row_is_rejected(topic: TopicRecord, message: str, corrupt: Corruption) -> None:
    with pytest.raises(DatabaseError, match=message), transaction.atomic():
        corrupt(topic)


def test_split_and_merge_are_accepted(topic: TopicRecord) -> None:
    split = topic.layout.apply(topic.layout.plan_split(1, [20000, 30000]), now_ms=2_000)
    topics.write_layout(topic, split)
    check_constraints()
    merged = split.apply(split.plan_merge([6, 2, 3]), now_ms=3_000)
    topics.write_layout(topics.lock_incarnation(topic.incarnation), merged)
    check_constraints()
    assert topics.read(topic.name).layout == merged


def replace(topic: TopicRecord, segment_id: int, *, by: int) -> None:
    """Seal a segment, add another with the same range, and run the deferred checks."""
    old = rows(topic, segment_id).get()
    seal(topic, segment_id)
    add(topic, by, old.hash_start, old.hash_end)
    check_constraints()


def delete_without_history(topic: TopicRecord, segment_id: int, *, sealed: bool) -> None:
    """Replace a segment without recording it as pruned, and run the deferred checks."""
    old = rows(topic, segment_id).get()
    if sealed:
        seal(topic, segment_id)
    rows(topic, segment_id).delete()
    add(topic, 4, old.hash_start, old.hash_end)
    check_constraints()


def test_pruned_segment_id_cannot_be_reused(topic: TopicRecord) -> None:
    check_constraints()
    split = topic.layout.apply(topic.layout.plan_split(1), now_ms=2_000)
    topics.write_layout(topic, split)
    locked = topics.lock_incarnation(topic.incarnation)
    topics.prune(locked.incarnation, locked.layout, end_offsets={1: 7})
    check_constraints()
    history = PrunedSegment.objects.get(topic_id=topic.incarnation)
    assert (history.segment_id, history.child_ids, history.end_offset) == (1, [4, 5], 7)
    with pytest.raises(IntegrityError, match="pruned or never allocated"), transaction.atomic():
        replace(topic, 0, by=1)


def test_segment_id_must_be_allocated(topic: TopicRecord) -> None:
    with pytest.raises(IntegrityError, match="pruned or never allocated"), transaction.atomic():
        replace(topic, 0, by=4)


@pytest.mark.parametrize("sealed", [False, True])
def test_segment_cannot_be_deleted_without_history(topic: TopicRecord, sealed: bool) -> None:
    Topic.objects.filter(pk=topic.incarnation).update(next_segment_id=9)
    with pytest.raises(IntegrityError, match="must be sealed and recorded as pruned"), transaction.atomic():
        delete_without_history(topic, 1, sealed=sealed)


def test_segments_can_be_deleted_with_their_topic(topic: TopicRecord) -> None:
    topics.delete(topic.incarnation)
    check_constraints()
    assert not Segment.objects.filter(topic_id=topic.incarnation).exists()


def test_segment_cannot_be_claimed_twice(topic: TopicRecord) -> None:
    first, second = (
        Operation.objects.create(
            id=uuid4(),
            topic_id=topic.incarnation,
            kind="SPLIT",
            plan={},
            phase="PLANNED",
            actor="test",
            reason="manual",
            created_at=timezone.now(),
        )
        for _ in range(2)
    )
    OperationClaim.objects.create(operation=first, topic_id=topic.incarnation, segment_id=1)
    OperationClaim.objects.create(operation=second, topic_id=topic.incarnation, segment_id=2)
    with pytest.raises(IntegrityError, match="operation_claim_unique"), transaction.atomic():
        OperationClaim.objects.create(operation=second, topic_id=topic.incarnation, segment_id=1)
