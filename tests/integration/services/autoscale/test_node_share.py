"""A topic that fills a node splits onto another, or has a problem that says what will help."""

import uuid
from collections.abc import Iterator

import pytest
from django.test import override_settings

from scalable.domain.stats import Rates
from scalable.domain.usage import NodeUsage
from scalable.metadata.diagnosis import problems
from scalable.services import policies
from scalable.services.autoscale.evaluate import NODE_POLL_MS
from scalable.services.controller.assignment import current_placement
from scalable.services.controller.sessions import heartbeat_node
from scalable.services.diagnosis.runs import diagnose
from scalable.services.topics.lifecycle import TopicRecord, get_topic
from tests.support.scaling import evaluate_topic
from tests.support.services.autoscale import (
    COLD,
    due_in_seconds,
    finish,
    mark_due,
    operations,
    report,
    report_minutes,
)
from tests.support.topology import make_topic

pytestmark = pytest.mark.django_db

FIRST, SECOND = "http://first", "http://second"


@pytest.fixture
def topic() -> Iterator[TopicRecord]:
    """A topic with the default policy that saturates the only node."""
    created = make_topic(segments=1)
    report(created, {0: {**COLD, "msgRateIn": 480, "nodeShare": 0.85}})
    report_minutes(created, {0: [15.0] * 32})
    set_load(FIRST, 0.85)
    with override_settings(SCALABLE_NODE_TIMEOUT_SECONDS=600):
        yield created


def set_load(url: str, load_ratio: float) -> None:
    usage = NodeUsage(load_ratio, 1, 1, Rates(), load_ratio > 0.8, None, load_ratio=load_ratio)
    heartbeat_node(node_id=uuid.uuid5(uuid.NAMESPACE_URL, url), url=url, usage=usage)


def give_other_node_room(topic: TopicRecord) -> None:
    set_load(SECOND, 0.85)
    (other,) = {FIRST, SECOND} - {current_placement(topic)[0]}
    set_load(other, 0.1)


def evaluate(topic: TopicRecord) -> str:
    mark_due(topic)
    decision = evaluate_topic(incarnation=topic.incarnation)
    assert decision is not None
    return decision.rule


def find_obstacles() -> dict[str, str]:
    diagnose()
    return {
        stored.problem.details["cause"]: stored.problem.fix for stored in problems.read_stored(["overload"])
    }


@pytest.mark.nightly
def test_following_the_advice_of_each_problem_spreads_the_topic(topic: TopicRecord) -> None:
    assert evaluate(topic) == "SINGLE_NODE"
    assert find_obstacles()["SINGLE_NODE"].startswith("Add a node")
    assert due_in_seconds(topic) <= NODE_POLL_MS / 1000

    heartbeat_node(node_id=uuid.uuid5(uuid.NAMESPACE_URL, SECOND), url=SECOND)
    assert not find_obstacles()  # The new node may be idle.

    set_load(SECOND, 0.85)
    assert list(find_obstacles()) == ["NODES_BUSY"]

    give_other_node_room(topic)
    for override, obstacle in (({"enabled": False}, "DISABLED"), ({"maxSegments": 1}, "MAX_SEGMENTS")):
        policies.set_auto_scale_policy(scope=topic.name, override=override)
        assert list(find_obstacles()) == [obstacle]

    policies.remove_auto_scale_policy(scope=topic.name)
    assert not find_obstacles()
    evaluate(topic)
    finish(topic)
    assert operations(topic) == [("autoscaler", "node-share", (0,))]
    placement = current_placement(get_topic(name=topic.name))
    assert {placement[1], placement[2]} == {FIRST, SECOND}


def test_hot_key_is_not_split(topic: TopicRecord) -> None:
    give_other_node_room(topic)
    report_minutes(topic, {0: [480.0] + [0.0] * 31})
    assert evaluate(topic) == "HOT_KEY"
    assert "larger batches" in find_obstacles()["HOT_KEY"]
