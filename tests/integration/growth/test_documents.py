"""An export, and a plan without differences, take no statement per topic."""

from functools import partial

import pytest
from django.utils import timezone

from scalable.domain.keyspace import MAX_HASH
from scalable.models import Grant, Namespace, Segment, Subscription, Topic
from tests.support.growth import assert_not_grown, count_work
from tests.support.rest.client import Rest

pytestmark = [pytest.mark.django_db, pytest.mark.slow]

CONFIG = "/admin/v2/namespaces/public/default/config"


@pytest.mark.nightly
@pytest.mark.parametrize("many_topics", [50, pytest.param(1_000, marks=pytest.mark.nightly)])
def test_documents_take_no_statement_per_topic(many_topics: int) -> None:
    rest = Rest()
    counts = []
    for numbers in (range(10), range(10, many_topics)):
        add_topics([f"t{number}" for number in numbers])
        export = partial(rest.json, f"{CONFIG}?grants=true")
        document = export()
        plan = partial(rest.call, "POST", f"{CONFIG}?preview=true", document)

        assert len(document["topics"]) == numbers.stop
        assert plan().json()["changes"] == []
        counts.append([min(count_work(action)["statements"] for _ in range(2)) for action in (export, plan)])

    for few, many in zip(*counts, strict=True):
        assert_not_grown({"statements": few}, {"statements": many}, factor=1)


def add_topics(names: list[str]) -> None:
    """Insert rows without the stores, which a document does not read."""
    now = timezone.now()
    namespace = Namespace.objects.get(tenant="public", name="default")
    topics = Topic.objects.bulk_create(
        Topic(
            namespace=namespace, name=name, epoch=0, next_segment_id=1, retention_seconds=60, created_at=now
        )
        for name in names
    )
    Segment.objects.bulk_create(
        Segment(
            topic=topic,
            segment_id=0,
            hash_start=0,
            hash_end=MAX_HASH,
            state="ACTIVE",
            created_epoch=0,
            created_at=now,
        )
        for topic in topics
    )
    Subscription.objects.bulk_create(
        Subscription(topic=topic, name="billing", type="QUEUE", created_at=now) for topic in topics
    )
    Grant.objects.bulk_create(
        Grant(
            tenant="public", namespace="default", topic=name, role="app", actions=["consume"], created_at=now
        )
        for name in names
    )
