"""A migration creates its topic under an incarnation that it has reserved."""

from django.db import transaction

from scalable.domain.names import TopicName
from scalable.domain.topics import Layout
from scalable.metadata.clock import database_now
from scalable.services.topics.lifecycle import get_topic, insert_topic


def test_topic_gets_the_reserved_incarnation(db: None) -> None:
    name = TopicName("public", "default", "migrated")
    with transaction.atomic():
        insert_topic(
            name=name,
            layout=Layout.initial(2, 0, bucket_budget=4),
            properties={"team": "büro"},
            policy={"enabled": False},
            created_at=database_now(),
            incarnation=2**40,
            actor="admin",
        )

    topic = get_topic(name=name)
    assert (topic.incarnation, topic.revision) == (2**40, 1)
    assert (topic.properties, topic.auto_scale_policy) == ({"team": "büro"}, {"enabled": False})
