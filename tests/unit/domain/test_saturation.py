"""What the problem of a saturated node advises."""

from dataclasses import replace

import pytest

from scalable.domain.names import TopicName
from scalable.domain.saturation import HOW_TO_REDUCE, OBSTACLES, describe_saturation
from scalable.domain.shedding import Obstacle
from scalable.domain.usage import BusyTopic, NodeUsage
from tests.support.usage import make_usage

NAMES = {1: TopicName("acme", "shop", "orders")}
SEVERAL = replace(make_usage(1), topics=(BusyTopic(1, 0.5), BusyTopic(2, 0.4)))
ONE = replace(SEVERAL, topics=(BusyTopic(1, 0.9),))


def describe(usage: NodeUsage, other: NodeUsage | None) -> str:
    return describe_saturation(usage, names=NAMES, others={"http://other": other})


@pytest.mark.parametrize("other", [make_usage(0.1), replace(make_usage(0.1), used_ratio=None), None])
def test_no_new_node_is_advised_while_one_is_idle(other: NodeUsage | None) -> None:
    for obstacle in Obstacle:
        for source in HOW_TO_REDUCE:
            text = describe(replace(SEVERAL, obstacle=obstacle, main_source=source), other)
            assert "Busiest topics: acme/shop/orders (50%)." in text
            assert f"Node http://other has room, but {OBSTACLES[obstacle]}" in text
            assert "add a node" not in text.lower()


def test_new_node_is_advised_only_if_it_can_take_work() -> None:
    assert "Add a node" in describe(replace(SEVERAL, main_source="classic"), make_usage(0.7))
    assert "Add a node" not in describe(replace(ONE, main_source="classic"), make_usage(0.7))


def test_topic_with_many_subscriptions_needs_batches_instead_of_a_move() -> None:
    text = describe(replace(ONE, main_source="groups", obstacle=Obstacle.DISABLED), make_usage(0.1))
    assert "no move of a whole topic" in text
    assert "linger_seconds" in text
