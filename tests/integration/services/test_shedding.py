"""A full node gives topics to one with room, and the operator sees why."""

import asyncio
import time
from dataclasses import replace
from functools import partial

import pytest
from pytest_django import Settings

from scalable.domain.moves import SETTLE_SECONDS, MoveReason
from scalable.domain.shedding import HEAD_START_SECONDS, PAUSE_MS, REST_MS, SETTLE_MS, Obstacle, Plan
from scalable.domain.usage import LOAD_WINDOWS, TopicWork, select_reported
from scalable.metadata.clock import seconds_from_now
from scalable.models import Node, Process, TopicMove
from scalable.node import usage as node_usage
from scalable.node.cpu_accounting import WorkLedger
from scalable.node.sampling import sampler
from scalable.services import cluster
from scalable.services.controller import moves
from scalable.services.controller.assignment import current_placement
from scalable.services.controller.sessions import heartbeat_node
from scalable.services.shedding import shed_topics
from tests.support.growth import count_work
from tests.support.leaders import make_leader, register_node, settle_nodes
from tests.support.locks import race
from tests.support.problems import PROBLEMS
from tests.support.rest.client import Rest
from tests.support.topology import make_topic
from tests.support.usage import make_usage
from tests.support.ws.peers import run_sync

pytestmark = pytest.mark.django_db
FULL, IDLE, THIRD = "http://full", "http://idle", "http://third"


class Pair:
    """Two nodes. Five topics start on the same one."""

    def __init__(self) -> None:
        self.ids = {url: register_node(url) for url in (FULL, IDLE)}
        settle_nodes()
        for url, node_id in self.ids.items():
            heartbeat_node(node_id=node_id, url=url, usage=make_usage(0.1))

        self.topics = [make_topic(f"orders-{number}", segments=1) for number in range(5)]
        for topic in self.topics:
            if current_placement(topic)[0] != FULL:  # The others have no leader, as if they had no consumers.
                make_leader(FULL, topic.name)

    def measure(self, url: str) -> list[TopicWork]:
        placed = [topic for topic in self.topics if current_placement(topic)[0] == url]
        return [TopicWork(topic.incarnation, {"groups": 1 / len(placed)}) for topic in placed]

    def shed(self, url: str = FULL) -> Plan:
        return shed_topics(url=url, usage=make_usage(1), busiest=self.measure(url))


@pytest.fixture
def pair(settings: Settings) -> Pair:
    settings.SCALABLE_NODE_TIMEOUT_SECONDS = 600
    settings.SCALABLE_NODE_HEARTBEAT_SECONDS = 100
    return Pair()


def test_cluster_pauses_and_moved_topics_rest(pair: Pair) -> None:
    assert len(pair.shed().moves) == len(pair.measure(IDLE)) == 2
    assert pair.shed().obstacle is Obstacle.SETTLING

    TopicMove.objects.update(moved_at=seconds_from_now(-PAUSE_MS / 1000 - 1))
    assert pair.shed(IDLE).obstacle is Obstacle.RESTING

    TopicMove.objects.update(moved_at=seconds_from_now(-REST_MS / 1000 - 1))
    assert len(pair.shed(IDLE).moves) == 1


def test_setting_and_a_crash_prevent_moves(pair: Pair, settings: Settings) -> None:
    settings.SCALABLE_AUTO_MOVE_TOPICS = False
    assert pair.shed().obstacle is Obstacle.DISABLED

    settings.SCALABLE_AUTO_MOVE_TOPICS = True
    cluster.record_restart("node", IDLE, error="")
    assert pair.shed().obstacle is Obstacle.NO_ROOM


@pytest.mark.parametrize("has_crashed", [False, True])
def test_node_that_has_just_settled_is_left_to_the_hand_backs(pair: Pair, has_crashed: bool) -> None:
    def start_ago(seconds: float) -> None:
        if has_crashed:
            Process.objects.filter(name=IDLE).update(restarts=1, last_restart_at=seconds_from_now(-seconds))
        else:
            Node.objects.filter(url=IDLE).update(started_at=seconds_from_now(-seconds))

    start_ago(SETTLE_SECONDS)
    assert IDLE in moves.list_target_urls()
    assert pair.shed().obstacle is Obstacle.SETTLING

    start_ago(SETTLE_SECONDS + HEAD_START_SECONDS)
    assert pair.shed().moves


@pytest.mark.parametrize("is_from_full_node", [False, True])
def test_shedding_waits_for_the_effect_of_hand_backs(pair: Pair, is_from_full_node: bool) -> None:
    register_node(THIRD)
    busiest = [TopicWork(topic.incarnation, {"classic": 0.2}) for topic in pair.topics]
    for topic in pair.topics:
        moves.move_topic(name=topic.name, target_url=FULL, reason=MoveReason.MANUAL)
    TopicMove.objects.all().delete()

    if is_from_full_node:  # Its measurements still include these topics.
        for topic in pair.topics[:2]:
            moves.move_topic(name=topic.name, target_url=THIRD, reason=MoveReason.HAND_BACK)
    else:  # The idle node's measurements do not include this topic yet.
        other = make_topic("other", segments=1)
        make_leader(THIRD, other.name)
        moves.move_topic(name=other.name, target_url=IDLE, reason=MoveReason.HAND_BACK)

    shed = partial(shed_topics, url=FULL, usage=make_usage(1), busiest=busiest)
    assert shed().obstacle is Obstacle.SETTLING

    TopicMove.objects.update(moved_at=seconds_from_now(-SETTLE_MS / 1000 - 1))
    assert set(shed().moves.values()) == {IDLE}


def test_planning_takes_no_statement_per_topic(pair: Pair) -> None:
    def count_statements(size: int) -> int:
        busiest = [TopicWork(topic.incarnation, {"rest": 0.2}) for topic in pair.topics[:size]]
        shed = partial(shed_topics, url=FULL, usage=make_usage(1), busiest=busiest)
        return min(count_work(shed)["statements"] for _ in range(2))

    assert count_statements(1) == count_statements(5)


@pytest.mark.django_db(transaction=True)
def test_only_one_of_two_simultaneous_rounds_moves_topics(pair: Pair) -> None:
    shed = partial(shed_topics, url=FULL, usage=make_usage(1))
    busiest = pair.measure(FULL)
    second = race(partial(shed, busiest=busiest[:2]), partial(shed, busiest=busiest[2:]))
    assert second == Plan({}, Obstacle.SETTLING)


def test_operator_sees_the_topics_and_their_moves(pair: Pair) -> None:
    rest = Rest()
    deleted = TopicWork(0, {"groups": 0.5})
    usage = replace(make_usage(1), topics=select_reported([deleted, *pair.measure(FULL)]))
    heartbeat_node(node_id=pair.ids[FULL], url=FULL, usage=usage)

    (node,) = (node for node in rest.json("/admin/v2/nodes")["nodes"] if node["url"] == FULL)
    assert node["usage"]["busiestTopics"][0] == {"topic": str(pair.topics[0].name), "nodeShare": 0.2}
    (problem,) = (problem for problem in rest.json(PROBLEMS)["problems"] if FULL in problem["summary"])
    assert "public/default/orders-0 (20%)" in problem["fix"]
    assert f"Node {IDLE} has room" in problem["fix"]

    pair.shed()
    move, _ = rest.json("/admin/v2/scalable-cluster/moves")["moves"]
    assert (move["sourceUrl"], move["targetUrl"], move["reason"]) == (FULL, IDLE, "shed")
    assert "the topic used 20%" in rest.json(f"{PROBLEMS}/changes")["changes"][0]["text"]
    for path in (PROBLEMS, f"{PROBLEMS}/changes"):
        assert "orders" not in str(Rest("vera").json(path))


@pytest.mark.django_db(transaction=True)
async def test_node_sheds_what_it_measured_and_forgets_its_load(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    def work() -> None:
        for topic in pair.topics:
            sampler.work.add(topic.incarnation, "queues", 1e9)

    monkeypatch.setattr(sampler, "work", WorkLedger(cpu_clock=time.monotonic))  # The node never idles.
    monkeypatch.setattr(node_usage, "read_cpu_limit_cores", lambda: 1)
    monkeypatch.setattr(node_usage, "PROBE_SECONDS", 0.1)
    meter = node_usage.UsageMeter()
    for _ in range(LOAD_WINDOWS):
        assert not await run_sync(pair.measure, IDLE)
        asyncio.get_running_loop().call_soon(work)
        await meter.measure_node(window_seconds=0)
        await meter.shed(FULL, run_sync)
    assert await run_sync(pair.measure, IDLE)

    await meter.measure_node(window_seconds=0)
    assert meter.latest is not None
    assert meter.latest.load_ratio is None  # The autoscaler would otherwise split the remaining topics.
