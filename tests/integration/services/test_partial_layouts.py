import pytest

from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.metadata.subscriptions import read_layout
from scalable.services.subscriptions.lifecycle import create_subscription
from scalable.storage.registry import get_storage
from tests.support.services.aged_topics import split
from tests.support.topology import make_topic

pytestmark = pytest.mark.django_db


def test_layouts_and_backlogs_can_be_limited_to_some_segments() -> None:
    topic = make_topic("orders", segments=2)
    create_subscription(name=topic.name, subscription="s", kind=SubscriptionType.STREAM)
    split(topic, 0)
    split(topic, 1)
    incarnation, storage = topic.incarnation, get_storage()
    whole, cursors = read_layout(incarnation).segments, storage.backlogs(incarnation=incarnation)

    assert read_layout(incarnation, [3, 0, 3, 99]).segments == {0: whole[0], 3: whole[3]}
    assert read_layout(incarnation, [1, 2], with_active=True).segments.keys() == {1, 2, 3, 4, 5}
    assert storage.backlogs(incarnation=incarnation, segment_ids=[3, 0, 3, 99]) == [cursors[0], cursors[3]]
    assert not storage.backlogs(incarnation=incarnation, segment_ids=[])
