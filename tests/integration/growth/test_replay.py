"""A connected stream consumer keeps nothing for the segments that it has finished."""

from functools import partial

import pytest

from scalable.client import StreamConsumer
from tests.support.growth import count_work, make_old_topic
from tests.support.processes import LiveNode
from tests.support.waiting import TIMEOUT_SECONDS


@pytest.mark.slow
def test_late_steps_of_a_replay_cost_no_more_than_early_ones(live_node: LiveNode) -> None:
    def consume(count: int) -> None:
        for _ in range(count):
            consumer.acknowledge(consumer.receive(TIMEOUT_SECONDS))

    old = make_old_topic(segments=900, messages_per_segment=1)
    with StreamConsumer(live_node.url, old.name, "s", live_node.admin_token) as consumer:
        consume(20)
        work = [count_work(partial(consume, 100)) for _ in range(8)]
    buffers = [each["buffers"] / each["statements"] for each in work]
    assert min(buffers[-3:]) < 2 * max(buffers[:2])
