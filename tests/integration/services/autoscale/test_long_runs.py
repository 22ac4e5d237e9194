"""Autoscaling keeps working over simulated hours without accumulating rows."""

from collections import Counter
from itertools import pairwise
from random import Random

import pytest
from django.apps import apps

from scalable.models import Decision, Operation, PrunedSegment
from scalable.models.audit import AuditEvent
from scalable.services import retention
from scalable.services.autoscale.evaluate import evaluate_due_topics
from tests.support.services.aged_topics import set_retention
from tests.support.services.autoscale import COLD, EAGER, HOT, finish, mark_due, report, topic_with_policy
from tests.support.topology import read_layout

pytestmark = [pytest.mark.nightly, pytest.mark.django_db(transaction=True)]

TICKS_PER_HOUR = 6
MAX_SEGMENTS = 8
HISTORIES = {AuditEvent, Decision, Operation, PrunedSegment}
"""History tables. Other tests cover their limits."""


def rows() -> Counter[str]:
    """Count the rows of every table except the history tables."""
    models = apps.get_app_config("scalable").get_models()
    return Counter(
        {model.__name__: model._default_manager.count() for model in models if model not in HISTORIES}
    )


@pytest.mark.slow
def test_hours_of_random_load_keep_scaling_with_bounded_state() -> None:
    random = Random(51)
    topic = topic_with_policy("busy", segments=2, **{**EAGER, "maxSegments": MAX_SEGMENTS})
    set_retention(topic, 0)
    before, epochs = rows(), [read_layout(topic).epoch]
    for _ in range(12):
        for _ in range(TICKS_PER_HOUR):
            active = read_layout(topic).active
            report(topic, {segment.segment_id: random.choice([COLD, HOT]) for segment in active})
            mark_due(topic)
            assert evaluate_due_topics() == [topic.incarnation]
            finish(topic)
            retention.prune_topic(incarnation=topic.incarnation)
        epochs.append(read_layout(topic).epoch)
        grown = rows() - before
        assert grown.keys() <= {"Segment", "SegmentLoad", "LoadWatermark", "Evaluation"}
        assert max(grown.values()) <= MAX_SEGMENTS
    assert all(earlier < later for earlier, later in pairwise(epochs))
