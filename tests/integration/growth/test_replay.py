"""A connected stream consumer keeps nothing for the segments that it has finished."""

import gc

import pytest

from scalable.client import StreamConsumer
from scalable.client.consumer.stream.owned_range import OwnedRange
from tests.support.growth import make_old_topic
from tests.support.processes import LiveNode
from tests.support.waiting import TIMEOUT_SECONDS

SEGMENTS = 300


def count_ranges_in_memory() -> int:
    gc.collect()
    return sum(type(each) is OwnedRange for each in gc.get_objects())


@pytest.mark.nightly
@pytest.mark.slow
def test_replay_releases_the_drained_ranges(live_node: LiveNode) -> None:
    """The client keeps a range until the node has confirmed that its reader is gone."""
    old, before = make_old_topic(segments=SEGMENTS, messages_per_segment=1), count_ranges_in_memory()
    with StreamConsumer(live_node.url, old.name, "s", live_node.admin_token) as consumer:
        for _ in old.records:
            consumer.acknowledge(consumer.receive(TIMEOUT_SECONDS))
        assert count_ranges_in_memory() - before < SEGMENTS / 2
