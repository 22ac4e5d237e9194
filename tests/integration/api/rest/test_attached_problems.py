"""The problems of an attached cluster, whose answers the tests make up."""

from datetime import timedelta
from typing import Any

import httpx
import pytest

from scalable.domain.errors import PulsarRefused, PulsarUnavailable
from scalable.metadata import attached
from scalable.metadata.clock import database_now, seconds_from_now
from scalable.models import AttachedTopic, Problem, TopicStats
from scalable.node.cluster_metrics import health_metrics
from scalable.pulsar.admin import PulsarAdmin
from scalable.services.diagnosis import runs
from scalable.services.stats.collector import collect_stats
from tests.integration.api.rest.test_diagnosis import PROBLEMS, Announced, announced, call, services
from tests.support.attached import poll
from tests.support.rest.changes import apply, change
from tests.support.rest.client import Rest

__all__ = ["announced", "services"]

pytestmark = pytest.mark.django_db(transaction=True)

NAMESPACE = "pulsar.prod.acme/shop"
ORDERS = f"/admin/v2/scalable/{NAMESPACE}/orders"
CLIENT = {"address": "/10.0.0.7:4711", "clientVersion": "Pulsar-Java-v5.0.1"}
LAYOUT = {
    "epoch": 0,
    "nextSegmentId": 1,
    "segments": {
        "0": {
            "segmentId": 0,
            "hashRange": {"start": 0, "end": 65_535},
            "state": "ACTIVE",
            "parentIds": [],
            "childIds": [],
            "createdAtEpoch": 0,
            "sealedAtEpoch": -1,
            "createdAtMs": 1,
            "sealedAtMs": -1,
        }
    },
}


class Cluster:
    """Topics of one segment. `backlogs` has the entries by topic and subscription."""

    def __init__(self, rest: Rest, monkeypatch: pytest.MonkeyPatch) -> None:
        self.backlogs: dict[str, dict[str, int]] = {"orders": {"billing": 100, "search": 0}}
        self.consumers: list[dict[str, Any]] = []
        self.age_seconds = -1
        self.quota_age_seconds = -1
        self.quotas: dict[str, Any] = {}
        self.is_down = False
        self._rest = rest
        self._monkeypatch = monkeypatch

    def request(self, method: str, path: str, **_: object) -> httpx.Response:
        if self.is_down:
            raise PulsarUnavailable(problem="the secret network is down")
        if path == "namespaces/acme/shop":
            return httpx.Response(200, json={"backlog_quota_map": self.quotas})
        if not path.startswith("scalable/"):
            raise PulsarRefused(request=path, status=401, problem="not a superuser")
        if path == "scalable/acme/shop":
            return httpx.Response(200, json=[f"topic://acme/shop/{name}" for name in self.backlogs])

        topic, _slash, suffix = path.removeprefix("scalable/acme/shop/").partition("/")
        subscriptions = {
            name: {
                "msgBacklog": entries,
                "backlogSize": 10 * entries,
                "segments": {"0": {"msgBacklog": entries, "backlogSize": 10 * entries}},
                "consumers": self.consumers,
                "oldestBacklogMessageAgeSeconds": self.age_seconds,
            }
            for name, entries in self.backlogs[topic].items()
        }
        stats = {
            "layout": {"segments": {"0": {"ownerBroker": "broker-1:8080"}}},
            "storageSize": 1_000,
            "oldestBacklogMessageAgeSeconds": self.quota_age_seconds,
            "producers": [{"producerName": "shop", **CLIENT}],
            "subscriptions": subscriptions,
        }
        return httpx.Response(200, json=stats if suffix else LAYOUT)

    def poll(self, *seconds_ago: int) -> None:
        for seconds in seconds_ago:
            then = database_now() - timedelta(seconds=seconds)
            with self._monkeypatch.context() as patch:
                for module in ("poller", "inspection"):
                    patch.setattr(f"scalable.services.attached.{module}.database_now", lambda at=then: at)
                poll()

    def diagnose(self) -> list[dict[str, Any]]:
        TopicStats.objects.update(due_at_ms=0)
        collect_stats()
        runs.diagnose()
        problems: list[dict[str, Any]] = self._rest.json(PROBLEMS)["problems"]
        return problems

    def causes(self) -> list[str]:
        return [problem["details"]["cause"] for problem in self.diagnose()]


@pytest.fixture
def cluster(rest: Rest, monkeypatch: pytest.MonkeyPatch) -> Cluster:
    cluster = Cluster(rest, monkeypatch)
    monkeypatch.setattr(PulsarAdmin, "request", cluster.request)
    body = {"adminUrl": "http://127.0.0.1:1", "namespaces": ["acme/shop"]}
    call(rest, "PUT", "/admin/v2/scalable-attachments/prod", body)
    return cluster


def read_subscriptions(rest: Rest) -> dict[str, tuple[str, bool]]:
    rows = rest.json("/admin/v2/scalable-subscriptions")["subscriptions"]
    return {row["name"]: (row["status"], row["lagExact"]) for row in rows}


@pytest.mark.nightly
def test_unread_backlog_is_a_problem_until_it_is_consumed(
    rest: Rest, cluster: Cluster, announced: Announced
) -> None:
    cluster.poll(50, 0)
    (problem,) = cluster.diagnose()
    assert problem["summary"] == (
        "Subscription billing is at least 30 seconds behind,"
        " with 100 unacknowledged entries and no consumers."
    )
    assert problem["fix"].endswith("clear-backlog acme/shop/orders --subscription=billing")
    assert read_subscriptions(rest) == {"billing": ("lag", False), "search": ("healthy", True)}

    billing, _ = rest.json("/admin/v2/scalable-applications")["applications"]
    assert (billing["problemCount"], billing["laggingCount"], billing["lagExact"]) == (1, 1, False)

    silence = {"resources": [NAMESPACE], "kind": "lag", "seconds": 60, "note": "Known"}
    call(rest, "POST", f"{PROBLEMS}/silences", silence)
    assert cluster.diagnose()[0]["silencedUntilMs"]

    cluster.backlogs["orders"]["billing"] = 0
    cluster.poll(0)
    assert not cluster.diagnose()
    assert announced()[0] == ("started", problem["id"])
    assert [ended["id"] for ended in rest.json(f"{PROBLEMS}/history")["problems"]] == [problem["id"]]


@pytest.mark.nightly
def test_rewind_keeps_the_lag(rest: Rest, cluster: Cluster) -> None:
    cluster.poll(50, 0)
    (problem,) = cluster.diagnose()

    incarnation = AttachedTopic.objects.get().pk
    state = attached.read_observation(incarnation).stats.subscriptions["billing"]
    attached.write_subscription(incarnation, "billing", state)
    assert cluster.diagnose() == [problem]


@pytest.mark.nightly
def test_one_acknowledgement_is_no_recovery(cluster: Cluster, announced: Announced) -> None:
    cluster.poll(50, 10)
    (problem,) = cluster.diagnose()

    cluster.consumers = [{"consumerName": "worker", **CLIENT}]
    cluster.backlogs["orders"]["billing"] = 99
    cluster.poll(0)
    (kept,) = cluster.diagnose()
    assert (kept["id"], "has not been seen to catch up" in kept["summary"]) == (problem["id"], True)
    assert announced() == [("started", problem["id"])]

    cluster.backlogs["orders"]["billing"] = 0
    cluster.poll(0)
    assert not cluster.diagnose()


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("policy", "effect"),
    [("producer_request_hold", "producers are rejected"), ("consumer_backlog_eviction", "to be dropped")],
)
def test_full_backlog_quota_is_critical_until_there_is_room(
    cluster: Cluster, policy: str, effect: str
) -> None:
    def list_quota_problems() -> list[dict[str, Any]]:
        return [problem for problem in cluster.diagnose() if problem["kind"] == "quota"]

    cluster.quotas = {"destination_storage": {"limitSize": 1_001, "policy": policy}}
    cluster.poll(40)
    assert not list_quota_problems()

    cluster.quotas["destination_storage"]["limitSize"] = 1_000
    cluster.poll(0)
    (problem,) = list_quota_problems()
    assert (problem["severity"], problem["details"]["subscription"]) == ("critical", "billing")
    assert effect in problem["summary"]

    cluster.is_down = True
    cluster.poll(0)
    assert list_quota_problems() == [problem]

    cluster.is_down = False
    cluster.backlogs["orders"]["billing"] = 99
    cluster.poll(0)
    assert not list_quota_problems()


@pytest.mark.nightly
def test_quota_by_age_is_critical_while_it_rejects_producers(cluster: Cluster) -> None:
    cluster.backlogs["orders"]["audit"] = 1
    cluster.quotas = {"message_age": {"limitTime": 3_600, "policy": "producer_exception"}}
    cluster.quota_age_seconds = 3_590
    cluster.poll(60, 40)
    assert "backlog_age" not in cluster.causes()

    cluster.poll(20)  # No inspection is due, but the backlog has aged.
    (problem,) = [problem for problem in cluster.diagnose() if problem["kind"] == "quota"]
    assert (problem["severity"], problem["details"]["subscription"]) == ("critical", "billing")
    assert "3,600 seconds, so producers are rejected" in problem["summary"]

    cluster.quota_age_seconds = -1  # The broker has restarted.
    cluster.poll(10)
    assert "backlog_age" in cluster.causes()

    cluster.backlogs["orders"]["billing"] = 0
    cluster.poll(0)
    assert "backlog_age" not in cluster.causes()


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("policy", "age_seconds"), [("consumer_backlog_eviction", 100), ("producer_exception", -1)]
)
def test_quota_by_age_that_rejects_nobody_is_no_problem(
    cluster: Cluster, policy: str, age_seconds: int
) -> None:
    cluster.quotas = {"message_age": {"limitTime": 10, "policy": policy}}
    cluster.quota_age_seconds = age_seconds
    cluster.poll(60, 40, 0)
    assert cluster.causes() == ["no_consumers"]


def test_topics_are_found_by_their_names_in_pulsar(rest: Rest, cluster: Cluster) -> None:
    cluster.poll(0)

    for search, count in (("acme/shop/orders", 1), ("topic://acme/shop/ord", 1), ("cme/shop/orders", 0)):
        assert len(rest.json(f"/admin/v2/scalable-topics?search={search}")["topics"]) == count
    assert rest.json("/admin/v2/scalable-subscriptions?search=billing of acme/shop/orders")["total"] == 1


@pytest.mark.nightly
def test_age_from_the_broker_is_judged_by_the_thresholds(rest: Rest, cluster: Cluster) -> None:
    cluster.age_seconds = 7_200
    cluster.poll(20, 0)
    assert cluster.diagnose()[0]["summary"].startswith("Subscription billing is 2 hours behind")

    apply(change("", "lagThreshold", "1 day", target=NAMESPACE))
    assert not cluster.diagnose()
    apply(change("", "lagThreshold", "1h", target=f"{NAMESPACE}/orders", subscription="billing"))
    assert cluster.causes() == ["no_consumers"]

    names = {setting["name"] for setting in rest.json(f"{ORDERS}/settings")["settings"]}
    assert {"lagThreshold", "deadLetterThreshold"} <= names
    assert not names & {"quotaThreshold", "storageBackend"}
    assert rest.json(f"{ORDERS}/subscriptions/billing/settings")["settings"][0]["own"] == 3_600


def test_hung_consumer_and_its_origin_are_named(rest: Rest, cluster: Cluster) -> None:
    cluster.consumers = [{"consumerName": "worker", "lastAckedTime": "2026-01-01T00:00:00Z", **CLIENT}]
    cluster.poll(70, 50)
    assert not cluster.diagnose()
    cluster.poll(20, 0)
    (problem,) = cluster.diagnose()
    assert (problem["details"]["cause"], problem["details"]["consumer"]) == ("stalled_consumer", "worker")

    stats = rest.json(f"{ORDERS}/stats")
    assert stats["layout"]["segments"]["0"]["ownerBroker"] == "broker-1:8080"
    for (client,) in (stats["producers"], stats["subscriptions"]["billing"]["consumers"]):
        assert (client["address"], client["clientVersion"]) == ("10.0.0.7:4711", "Pulsar-Java-v5.0.1")


def test_unnamed_queue_consumer_counts_once(rest: Rest, cluster: Cluster) -> None:
    cluster.consumers = [
        {"consumerName": name, "segmentIds": [segment_id]}
        for segment_id, name in enumerate(["dQYzc", "QY32l"])
    ]
    cluster.poll(0)

    summaries = rest.json("/admin/v2/scalable-subscriptions")["subscriptions"]
    assert [summary["consumerCount"] for summary in summaries] == [1, 1]
    assert rest.json(f"{ORDERS}/stats")["subscriptions"]["billing"]["segments"]["0"]["consumerCount"] == 1


def test_consumer_in_its_grace_period_is_named(cluster: Cluster) -> None:
    cluster.consumers = [
        {"consumerName": "old", "connected": False, "segmentIds": [0]},
        {"consumerName": "new"},
    ]
    cluster.age_seconds = 120
    cluster.poll(20, 0)
    (problem,) = cluster.diagnose()
    assert (problem["details"]["cause"], problem["details"]["consumer"]) == ("disconnected_consumer", "old")


@pytest.mark.nightly
def test_dead_letters_are_a_problem_until_a_subscription_has_handled_them(
    rest: Rest, cluster: Cluster
) -> None:
    for backlogs, counts in (({}, [None]), ({"audit": 7, "repair": 3}, [3]), ({"repair": 0}, [])):
        cluster.backlogs = {"orders-DLQ": backlogs}
        cluster.poll(0)
        assert [problem["details"].get("messages") for problem in cluster.diagnose()] == counts

    cluster.backlogs = {"orders-DLQ": {}}
    cluster.poll(0)
    apply(change("", "deadLetterThreshold", "off", target=NAMESPACE))
    assert not cluster.diagnose()


@pytest.mark.nightly
def test_outage_is_one_problem_and_ends_no_other(rest: Rest, cluster: Cluster, announced: Announced) -> None:
    cluster.backlogs["idle"] = {}
    cluster.poll(50, 0)
    (lag,) = cluster.diagnose()

    cluster.is_down = True
    cluster.poll(0)
    cluster.diagnose()
    Problem.objects.update(found_at_ms=0)
    outage, kept = cluster.diagnose()
    assert (outage["details"]["cause"], outage["severity"], kept) == ("unreachable", "critical", lag)
    assert "secret" not in str(outage)
    assert read_subscriptions(rest)["search"][0] == "unknown"
    assert [row["status"] for row in rest.json("/admin/v2/scalable-topics")["topics"]] == ["unknown", "lag"]
    assert not rest.json("/admin/v2/scalable-topics?status=healthy")["topics"]
    samples = [sample for metric in health_metrics() for sample in metric.samples]
    assert any(sample.labels.get("subject") == "pulsar/prod" for sample in samples)

    call(rest, "POST", "/admin/v2/tenants/pulsar.prod.acme", {"adminRoles": ["shop"]})
    assert Rest("shop").json(PROBLEMS)["counts"]["service"] == 1
    assert not Rest("stranger").json(PROBLEMS)["problems"]
    assert not rest.json(f"{PROBLEMS}?namespace=public/default")["problems"]

    cluster.is_down = False
    cluster.poll(0)
    runs.diagnose()  # The measurements are still those of the outage.
    assert cluster.diagnose() == [lag]
    assert announced() == [("started", lag["id"]), ("started", outage["id"]), ("ended", outage["id"])]


@pytest.mark.nightly
def test_cluster_at_its_limit_or_overrun_is_a_problem(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("scalable.services.attached.listing.MAX_TOPICS", 1)
    cluster.backlogs = {"orders": {}, "payments": {}}
    cluster.poll(0)
    assert cluster.causes() == ["topic_limit"]

    AttachedTopic.objects.update(polled_at=seconds_from_now(-61))
    assert cluster.causes() == ["stale_topics"]

    del cluster.backlogs["payments"]
    cluster.poll(0)
    assert not cluster.causes()


def test_window_says_that_pulsar_scales_its_topic(rest, cluster):
    cluster.poll(0)
    window = {"cron": "0 7 * * *", "durationSeconds": 600, "minSegments": 4}
    preview = rest.call("POST", f"{ORDERS}/scalingWindows?preview=true", window).json()
    assert preview["warnings"] == ["The window adds no segments, because Pulsar scales this topic."]
