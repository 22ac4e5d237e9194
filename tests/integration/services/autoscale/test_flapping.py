"""The autoscaler does not repeat a merge that was recently reverted."""

from collections.abc import Sequence
from datetime import timedelta
from typing import Any

import pytest
from django.db import connection
from django.db.models import F
from django.test.utils import CaptureQueriesContext

from scalable.models import PrunedSegment, Segment, Topic
from scalable.services import retention
from scalable.services.autoscale.evaluate import evaluate_due_topics
from scalable.services.operations import requests as operation_requests
from scalable.services.topics.lifecycle import TopicRecord, get_topic
from tests.support.services.aged_topics import split
from tests.support.services.autoscale import COLD, due_in_seconds, mark_due, report, rules, topic_with_policy
from tests.support.services.load_history import preview, read, read_snapshots
from tests.support.topology import ACTOR, drive, read_layout

pytestmark = pytest.mark.django_db(transaction=True)

REPEAT: dict[str, Any] = {"mergeRepeatSeconds": 3_600, "mergeCooldownSeconds": 0, "mergeWindowSeconds": 0}


def merge(topic: TopicRecord, segment_ids: Sequence[int]) -> None:
    drive(operation_requests.request_merge(name=topic.name, segment_ids=segment_ids, actor=ACTOR))


def reverted_merge(name: str = "parted", **policy: Any) -> TopicRecord:
    """Create a topic, merge segments 0 and 1 into 2, then split 2 into 3 and 4."""
    topic = topic_with_policy(name, segments=2, **{**REPEAT, **policy})
    merge(topic, [0, 1])
    split(topic, 2)
    report(topic, {3: COLD, 4: COLD})
    return topic


def backdate(topic: TopicRecord, seconds: float) -> None:
    """Backdate the topic's layout history."""
    by = timedelta(seconds=seconds)
    for model in (Segment, PrunedSegment):
        rows = model.objects.filter(topic_id=topic.incarnation)
        rows.update(created_at=F("created_at") - by)
        rows.filter(sealed_at__isnull=False).update(sealed_at=F("sealed_at") - by)
    topics = Topic.objects.filter(pk=topic.incarnation)
    topics.update(last_split_at=F("last_split_at") - by, last_merge_at=F("last_merge_at") - by)


@pytest.mark.nightly
@pytest.mark.parametrize("pruned_ids", [(), (0, 1), (0, 1, 2)], ids=["nothing", "grandparents", "all"])
def test_reverted_merge_is_detected_after_pruning(pruned_ids: tuple[int, ...]) -> None:
    topic = reverted_merge()
    if pruned_ids:
        _prune(topic, pruned_ids)
    assert set(read_layout(topic).segments) == {0, 1, 2, 3, 4} - {*pruned_ids}
    assert read(topic).merged_for_ms.keys() == {3, 4}
    decision, guards = preview(topic)
    assert decision.action is None
    guard = guards["RECENT_MERGE_REVERTED"]
    assert (guard.segment_ids, guard.threshold) == ((3, 4), 3_600)
    mark_due(topic)
    evaluate_due_topics()
    assert rules(topic) == ["RECENT_MERGE_REVERTED"]
    assert 3_500 < due_in_seconds(topic) <= 3_600
    backdate(topic, 3_601)
    assert read(topic).merged_for_ms == {}
    decision, _ = preview(topic)
    assert decision.action is not None
    assert decision.action.segment_ids == (3, 4)


def _prune(topic: TopicRecord, pruned_ids: tuple[int, ...]) -> None:
    """Prune exactly these segments. A retention period protects the others."""
    Segment.objects.filter(topic_id=topic.incarnation, segment_id__in=pruned_ids).update(
        sealed_at=F("sealed_at") - timedelta(seconds=100)
    )
    kept = () if 2 in pruned_ids else (2,)
    Topic.objects.filter(pk=topic.incarnation).update(retention_seconds=50 if kept else None)
    assert sorted(retention.prune_topic(incarnation=topic.incarnation)) == sorted(pruned_ids)


def test_long_lived_merge_can_be_repeated_immediately() -> None:
    topic = topic_with_policy(segments=2, **REPEAT)
    merge(topic, [0, 1])
    backdate(topic, 3_601)
    split(topic, 2)
    report(topic, {3: COLD, 4: COLD})
    assert read(topic).merged_for_ms == {}
    assert preview(topic)[0].action is not None


def test_batch_read_matches_single_read_in_result_and_query_count() -> None:
    topics = [reverted_merge(f"topic {number}", mergeRepeatSeconds=10 * number) for number in range(4)]
    for number, topic in enumerate(topics):
        backdate(topic, 5 * number)
    records = [get_topic(name=topic.name) for topic in topics]
    with CaptureQueriesContext(connection) as single_queries:
        (alone,) = read_snapshots(records[-1:])
    with CaptureQueriesContext(connection) as batch_queries:
        together = read_snapshots(records)
    assert together[-1].merged_for_ms == alone.merged_for_ms
    assert [set(snapshot.merged_for_ms) for snapshot in together] == [set(), {3, 4}, {3, 4}, {3, 4}]
    assert len(batch_queries) == len(single_queries)


def test_history_is_not_queried_unless_needed() -> None:
    for topic in (
        reverted_merge("off", mergeRepeatSeconds=0),
        topic_with_policy("fresh", segments=4, **REPEAT),
    ):
        with CaptureQueriesContext(connection) as queries:
            read(topic)
        assert not [query for query in queries if "prunedsegment" in query["sql"]], topic.name
