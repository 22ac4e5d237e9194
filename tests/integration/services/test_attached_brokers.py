"""Many attached topics stay current through their brokers' reports."""

import re
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from threading import Event
from typing import Any

import httpx
import pytest
from django.db import connection, connections
from django.db.models import F, Sum
from django.test.utils import CaptureQueriesContext

from scalable.domain.names import TopicName
from scalable.domain.stats import STEP_MS
from scalable.metadata import attached
from scalable.metadata.clock import milliseconds
from scalable.models import AttachedCluster, AttachedTopic, SegmentLoad, Topic, TopicDelta, TopicGap
from scalable.pulsar.admin import PulsarAdmin
from scalable.pulsar.scalable_topics import read_topic
from scalable.services.attached import listing, poller
from scalable.services.attached.clusters import attach_cluster
from scalable.services.attached.mirror import add_mirror
from tests.support.attached import poll
from tests.support.native_topics import NativeTopic
from tests.support.pulsar import PulsarCluster
from tests.support.rest.client import Rest
from tests.support.simulated_pulsar import MIRRORS, NAMESPACE, SimulatedPulsar
from tests.support.waiting import wait_until

pytestmark = pytest.mark.django_db(transaction=True)

CLUSTER = "/admin/v2/scalable-attachments/prod"


@pytest.fixture
def pulsar(monkeypatch: pytest.MonkeyPatch) -> SimulatedPulsar:
    """Two topics on two brokers. No topic is read in turn, as if there were thousands."""
    monkeypatch.setattr("scalable.services.attached.planning.ROTATED_TOPICS", 0)
    pulsar = SimulatedPulsar(monkeypatch)
    pulsar.brokers = ["one:8080", "two:8080"]
    pulsar.add("orders", msg_rate=50, backlogs={"billing": 100})
    pulsar.add("quiet", broker="two:8080", backlogs={"billing": 0})
    pulsar.run(120)
    pulsar.requests.clear()
    return pulsar


def list_read_topics(pulsar: SimulatedPulsar) -> set[str]:
    """Return the topics that were read on their own since the last call."""
    matches = [re.fullmatch(f"scalable/{NAMESPACE}/([^/]+)/stats", path) for path in pulsar.requests]
    pulsar.requests.clear()
    return {match[1] for match in matches if match}


def list_stats(rest: Rest) -> dict[str, Any]:
    return {topic["name"]: topic["stats"] for topic in rest.json("/admin/v2/scalable-topics")["topics"]}


def count_messages(name: str) -> int:
    steps = TopicDelta.objects.filter(topic__name=name, step_ms=STEP_MS)
    return int(steps.aggregate(total=Sum("messages_in"))["total"] or 0)


@pytest.mark.nightly
def test_figures_follow_without_a_request_for_any_topic(rest: Rest, pulsar: SimulatedPulsar) -> None:
    pulsar.topics["orders"].backlogs["billing"] = 0
    pulsar.topics["quiet"].msg_rate = 20
    pulsar.topics["quiet"].backlogs["billing"] = 7
    pulsar.run(120)

    found = {name: (stats["msgRateIn"], stats["msgBacklog"]) for name, stats in list_stats(rest).items()}
    assert found == {"orders": (50, 0), "quiet": (20, 7)}
    assert not list_read_topics(pulsar)
    assert [rest.json(CLUSTER)[field] for field in ("topicLimit", "staleTopics")] == [5_000, 0]


@pytest.mark.nightly
def test_new_topic_is_not_stale_until_it_has_missed_its_polls(rest: Rest, pulsar: SimulatedPulsar) -> None:
    pulsar.add("new")
    name = TopicName.parse(f"topic://{NAMESPACE}/new")
    with PulsarAdmin(attached.read_config("prod")) as admin:
        remote = read_topic(admin, name)
    assert remote
    add_mirror("prod", name, remote)
    assert [rest.json(CLUSTER)[field] for field in ("topics", "staleTopics")] == [3, 0]

    Topic.objects.filter(name="new").update(created_at=F("created_at") - timedelta(minutes=2))
    assert rest.json(CLUSTER)["staleTopics"] == 1


@pytest.mark.nightly
def test_idle_topics_add_no_statements_or_requests(pulsar: SimulatedPulsar) -> None:
    def measure_poll() -> tuple[int, int]:
        pulsar.requests.clear()
        with CaptureQueriesContext(connection) as statements:
            poll()
        return len(statements), len(pulsar.requests)

    del pulsar.topics["orders"]
    pulsar.run(10)
    with_one = measure_poll()

    for number in range(15):
        pulsar.add(f"idle-{number}")
    pulsar.run(120)
    assert not AttachedTopic.objects.filter(rest_digest=None).exists()
    assert measure_poll() == with_one


@pytest.mark.nightly
def test_topic_rests_only_once_its_stored_load_is_zero(pulsar: SimulatedPulsar) -> None:
    orders = AttachedTopic.objects.filter(topic__name="orders")
    rates = {"msg_rate_in": 50, "bytes_rate_in": 0, "msg_rate_out": 0, "bytes_rate_out": 0}
    pulsar.topics["orders"].msg_rate = 0
    pulsar.run(180)
    SegmentLoad.objects.create(
        topic_id=orders.get().pk, segment_id=0, as_of_ms=0, modified_at=pulsar.now(), **rates
    )

    orders.update(rest_digest=None)
    pulsar.run(10)
    assert orders.get().rest_digest is None

    SegmentLoad.objects.update(msg_rate_in=0)
    pulsar.run(10)
    assert orders.get().rest_digest


def assert_only_read_for_a_while(pulsar: SimulatedPulsar, name: str) -> None:
    """The next report leads to direct readings of this topic alone, after which reports are enough again."""
    pulsar.run(60)
    assert list_read_topics(pulsar) == {name}

    pulsar.run(20)
    assert not list_read_topics(pulsar)


@pytest.mark.nightly
def test_split_is_read_directly(rest: Rest, pulsar: SimulatedPulsar) -> None:
    quiet = pulsar.topics["quiet"]
    quiet.layout = quiet.layout.apply(quiet.layout.plan_split(0), milliseconds(pulsar.now()))
    assert_only_read_for_a_while(pulsar, "quiet")
    assert len(rest.json(f"{MIRRORS}/quiet")["segments"]) == 3


@pytest.mark.nightly
def test_new_subscription_is_read_directly(rest: Rest, pulsar: SimulatedPulsar) -> None:
    pulsar.topics["quiet"].backlogs["audit"] = 0
    assert_only_read_for_a_while(pulsar, "quiet")
    assert rest.json(f"{MIRRORS}/quiet/stats")["subscriptions"].keys() == {"audit", "billing"}


@pytest.mark.nightly
def test_topic_on_another_broker_is_read_directly(pulsar: SimulatedPulsar) -> None:
    pulsar.topics["quiet"].broker = "one:8080"
    assert_only_read_for_a_while(pulsar, "quiet")


@pytest.mark.nightly
def test_viewed_topic_is_read_directly(rest: Rest, pulsar: SimulatedPulsar) -> None:
    rest.json(f"{MIRRORS}/quiet/stats/summary")
    assert_only_read_for_a_while(pulsar, "quiet")


@pytest.mark.nightly
def test_topic_with_a_new_mode_is_read_directly(rest: Rest, pulsar: SimulatedPulsar) -> None:
    rest.call("PUT", f"{MIRRORS}/quiet/attachment", {"mode": "manage"})
    assert_only_read_for_a_while(pulsar, "quiet")
    assert rest.json(f"{MIRRORS}/quiet/attachment")["managed"]


@pytest.mark.nightly
def test_deleted_topic_loses_its_mirror(rest: Rest, pulsar: SimulatedPulsar) -> None:
    del pulsar.topics["quiet"]
    pulsar.run(60)
    assert list(list_stats(rest)) == ["orders"]


@pytest.mark.nightly
def test_resting_topic_reports_its_lag(rest: Rest, pulsar: SimulatedPulsar) -> None:
    quiet = pulsar.topics["quiet"]
    quiet.backlogs["billing"] = 100
    pulsar.run(480)
    assert AttachedTopic.objects.get(topic__name="quiet").rest_digest
    assert list_stats(rest)["quiet"]["lagMs"] >= 360_000


@pytest.mark.nightly
def test_counters_add_the_traffic_that_rates_leave_out(pulsar: SimulatedPulsar) -> None:
    gap_count = TopicGap.objects.count()
    pulsar.topics["quiet"].messages += 1_001  # Its producer has disconnected.
    pulsar.run(120)
    assert (count_messages("quiet"), TopicGap.objects.count()) == (1_001, gap_count)

    pulsar.run(10)
    pulsar.topics["quiet"].msg_rate = 30  # From just after a report, until the middle of the third minute.
    pulsar.run(150)
    pulsar.topics["quiet"].msg_rate = 0
    pulsar.run(90)
    assert count_messages("quiet") == pulsar.topics["quiet"].messages


@pytest.mark.nightly
def test_momentary_rate_of_a_new_client_is_not_multiplied(
    pulsar: SimulatedPulsar, monkeypatch: pytest.MonkeyPatch
) -> None:
    quiet = pulsar.topics["quiet"]
    report = quiet.report
    quiet.messages = 2_400  # All came in the two seconds before the broker's report.

    with monkeypatch.context() as patch:
        patch.setattr(
            quiet,
            "report",
            lambda name: {key: body | {"msgRateIn": 1_200} for key, body in report(name).items()},
        )
        pulsar.run(60)
    pulsar.run(120)
    assert count_messages("quiet") == 2_400


@pytest.mark.nightly
def test_backlog_does_not_go_back_to_an_older_report(rest: Rest, pulsar: SimulatedPulsar) -> None:
    pulsar.topics["orders"].backlogs["billing"] = 200
    rest.json(f"{MIRRORS}/orders/stats")
    for _ in range(8):
        pulsar.run(10)
        assert list_stats(rest)["orders"]["msgBacklog"] == 200


@pytest.mark.nightly
def test_slow_broker_delays_only_its_own_topics(
    rest: Rest, pulsar: SimulatedPulsar, monkeypatch: pytest.MonkeyPatch
) -> None:
    recovered = Event()
    answer = pulsar.answer

    def hang(request: httpx.Request) -> httpx.Response:
        if request.url.host == "two" or "/quiet" in request.url.path:
            recovered.wait()
        return answer(request)

    monkeypatch.setattr(pulsar, "answer", hang)
    monkeypatch.setattr("scalable.pulsar.all_brokers.WAIT_SECONDS", 1)
    monkeypatch.setattr(poller, "WORK_SECONDS", 0.2)
    try:
        pulsar.run(10)
    finally:
        recovered.set()

    polls_ms = {mirror.remote_name.name: mirror.polled_at_ms for mirror in attached.list_mirrors("prod")}
    now_ms = milliseconds(pulsar.now())
    assert polls_ms == {"orders": now_ms, "quiet": now_ms - 10_000}


@pytest.mark.nightly
def test_report_does_not_keep_a_hanging_topic_fresh(
    rest: Rest, pulsar: SimulatedPulsar, monkeypatch: pytest.MonkeyPatch
) -> None:
    recovered = Event()
    answer = pulsar.answer

    def hang(request: httpx.Request) -> httpx.Response:
        if "/orders" in request.url.path:
            recovered.wait()
        return answer(request)

    rest.json(f"{MIRRORS}/orders/stats")  # An open page has the topic read on its own.
    monkeypatch.setattr(pulsar, "answer", hang)
    monkeypatch.setattr(poller, "WORK_SECONDS", 0.2)
    try:
        pulsar.run(10)
    finally:
        recovered.set()

    polls_ms = {mirror.remote_name.name: mirror.polled_at_ms for mirror in attached.list_mirrors("prod")}
    now_ms = milliseconds(pulsar.now())
    assert polls_ms == {"orders": now_ms - 10_000, "quiet": now_ms}


@pytest.mark.nightly
def test_slow_cluster_does_not_delay_another(
    pulsar: SimulatedPulsar, monkeypatch: pytest.MonkeyPatch
) -> None:
    attach_cluster(name="slow", admin_url="http://slow:8080", namespaces=[NAMESPACE])
    recovered = Event()
    answer = pulsar.answer

    def hang(request: httpx.Request) -> httpx.Response:
        if request.url.host == "slow":
            recovered.wait()
        return answer(request)

    def count_polls() -> int:
        attached.schedule_poll("prod")
        return AttachedCluster.objects.get(name="prod").lease_token

    monkeypatch.setattr(pulsar, "answer", hang)
    monkeypatch.setattr(poller, "DUE_CHECK_INTERVAL_SECONDS", 0.01)
    earlier_polls = count_polls()
    with ThreadPoolExecutor(1) as worker:
        task = worker.submit(poller.poll_due_clusters)
        worker.submit(connections.close_all)
        try:
            wait_until(lambda: count_polls() > earlier_polls + 2, "further polls")
        finally:
            recovered.set()
        task.result()


@pytest.mark.nightly
def test_another_token_has_the_lower_limit(
    rest: Rest, pulsar: SimulatedPulsar, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(listing, "MAX_DIRECT_TOPICS", 2)
    brokers, pulsar.brokers = pulsar.brokers, None
    pulsar.add("third")
    pulsar.run(10)

    cluster = rest.json(CLUSTER)
    assert (cluster["topicLimit"], cluster["topics"], cluster["staleTopics"]) == (2, 2, 0)
    assert "The limit is 5,000 if the token is a Pulsar superuser's" in cluster["error"]
    assert list_read_topics(pulsar) == {"orders", "quiet"}

    pulsar.brokers = brokers
    pulsar.run(10)
    assert [rest.json(CLUSTER)[field] for field in ("topicLimit", "topics", "error")] == [5_000, 3, None]


def test_real_broker_keeps_a_topic_current(
    rest: Rest, pulsar_cluster: PulsarCluster, pulsar_namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def poll_for(condition: Callable[[Any], object], what: str) -> None:
        def check() -> object:
            poll()
            return condition(attached.read_observation(AttachedTopic.objects.get().pk))

        wait_until(check, what)

    def read_at_ms() -> int | None:
        return AttachedTopic.objects.get().read_at_ms

    for name in ("ROTATED_TOPICS", "REFRESH_MS"):
        monkeypatch.setattr(f"scalable.services.attached.planning.{name}", 0)
    monkeypatch.setattr(poller, "WORK_SECONDS", 600)

    with pulsar_cluster.admin() as admin:
        topic = NativeTopic(rest, pulsar_cluster, admin, f"{pulsar_namespace}/orders")
        attach_cluster(name="prod", admin_url=pulsar_cluster.admin_url, namespaces=[pulsar_namespace])
        topic.leave_backlog()
        poll_for(lambda seen: seen.counters.get(0, [0])[0] == 5, "the broker's report")

        topic.publish(0, 3)
        poll_for(lambda seen: seen.counters[0][0] == 8 and not seen.stats.producers, "the new messages")
        poll_for(lambda seen: seen.at_ms != read_at_ms(), "a poll that does not read the topic")
        last_read_at_ms = read_at_ms()

        topic.drain(0)
        poll_for(lambda seen: not seen.waits, "the end of the backlog")
        assert read_at_ms() == last_read_at_ms

        with topic.consumer("billing"):
            poll_for(lambda seen: seen.stats.subscriptions["billing"].consumers, "the consumer")
        topic.call("POST", "/split/0")
        poll_for(lambda seen: 2 in seen.stats.layout.segments, "the split")
