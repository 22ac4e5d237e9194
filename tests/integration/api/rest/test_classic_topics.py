"""The list of an attached cluster's classic topics: its access rules, bounds and gaps."""

from datetime import timedelta
from typing import Any

import pytest
from django.db.models import F

from scalable.models import ClassicNamespace, ClassicTopic
from tests.support.classic_topics import CLASSIC_TOPICS
from tests.support.rest.client import Rest
from tests.support.simulated_pulsar import MIRRORS, NAMESPACE, SimulatedPulsar

pytestmark = pytest.mark.django_db(transaction=True)

CLUSTER = "/admin/v2/scalable-attachments/prod"
LOCAL_NAMESPACE = f"pulsar.prod.{NAMESPACE}"
EVENTS = f"{CLASSIC_TOPICS}/{LOCAL_NAMESPACE}/events"


@pytest.fixture
def pulsar(monkeypatch: pytest.MonkeyPatch) -> SimulatedPulsar:
    pulsar = SimulatedPulsar(monkeypatch)
    pulsar.brokers = ["pulsar:8080"]
    pulsar.classic_topics["events"] = {"msgRateIn": 7}
    return pulsar


def list_names(query: str = "", role: str = "admin") -> list[str]:
    return [topic["name"] for topic in Rest(role).json(f"{CLASSIC_TOPICS}?{query}")["topics"]]


def read_totals(role: str = "admin") -> Any:
    (totals,) = Rest(role).json(CLASSIC_TOPICS)["clusters"]
    return totals


def test_list_is_searched_and_sorted_with_unknown_figures_last(pulsar: SimulatedPulsar) -> None:
    pulsar.classic_topics |= {"audit": None, "clicks": {"msgRateIn": 90}}
    pulsar.run(10)

    assert list_names() == ["audit", "clicks", "events"]
    assert list_names("sort=published") == ["events", "clicks", "audit"]
    assert list_names("sort=published&descending=true") == ["clicks", "events", "audit"]
    assert list_names("search=CLICK") == list_names(f"search=persistent://{NAMESPACE}/cl") == ["clicks"]
    assert list_names("search=pulsar.prod.&limit=1&offset=1") == ["clicks"]
    totals = read_totals()
    assert (totals["topics"], totals["unknownTopics"], totals["msgRateIn"]) == (3, 1, 97)


def test_topic_with_an_unloaded_partition_has_no_totals(pulsar: SimulatedPulsar) -> None:
    pulsar.partitioned_names.append("views")
    pulsar.classic_topics = {"views-partition-0": {"storageSize": 5}, "views-partition-1": None}
    pulsar.run(10)

    (topic,) = Rest().json(CLASSIC_TOPICS)["topics"]
    assert (topic["name"], topic["partitionCount"], topic["stats"]) == ("views", 2, None)


def test_namespace_with_only_classic_topics_can_be_granted(pulsar: SimulatedPulsar) -> None:
    pulsar.run(10)

    grant = Rest().call("POST", f"/admin/v2/namespaces/{LOCAL_NAMESPACE}/permissions/team", ["lookup"])

    assert grant.status_code == 204
    assert list_names(role="team") == ["events"]
    assert Rest("team").json(EVENTS)["stats"]["msgRateIn"] == 7


def test_grant_on_a_topic_of_the_same_name_reveals_nothing(pulsar: SimulatedPulsar) -> None:
    pulsar.add("events")
    pulsar.run(10)
    assert Rest().call("POST", f"{MIRRORS}/events/permissions/owner", ["admin"]).status_code == 204

    assert list_names() == ["events"]
    page = Rest("owner").json(f"{CLASSIC_TOPICS}?namespace={LOCAL_NAMESPACE}")
    assert (page["topics"], page["total"], page["clusters"]) == ([], 0, [])
    assert Rest("owner").error("GET", EVENTS) == (403, "forbidden")


@pytest.mark.parametrize(("method", "body"), [("POST", {"namespaces": ["acme/other"]}), ("DELETE", None)])
def test_deselected_namespace_is_closed_at_once(pulsar: SimulatedPulsar, method: str, body: object) -> None:
    pulsar.run(10)

    Rest().call(method, f"{CLUSTER}?force=true" if body else CLUSTER, body)

    assert list_names() == []
    assert Rest().error("GET", EVENTS) == (404, "classic_topic_not_found")
    pulsar.run(10)
    assert not ClassicTopic.objects.exists()


def test_without_the_brokers_stats_a_topic_is_read_when_it_is_opened(pulsar: SimulatedPulsar) -> None:
    pulsar.brokers = None
    pulsar.run(10)

    assert Rest().json(CLASSIC_TOPICS)["topics"][0]["stats"] is None
    assert "Open a topic to see its figures" in read_totals()["notices"][0]
    assert Rest().json(EVENTS)["stats"]["msgRateIn"] == 7


def test_polls_list_each_namespace_once_a_minute_and_never_ask_about_a_topic(pulsar: SimulatedPulsar) -> None:
    pulsar.run(60)
    pulsar.classic_topics = {"newer": None}
    pulsar.run(60)

    asked = [path for path in pulsar.requests if path.startswith("persistent/")]
    assert asked == [f"persistent/{NAMESPACE}", f"persistent/{NAMESPACE}/partitioned"] * 2
    assert list_names() == ["newer"]


def test_topics_beyond_the_limit_are_counted(
    pulsar: SimulatedPulsar, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("scalable.services.attached.classic_listing.MAX_TOPICS", 2)
    pulsar.classic_topics |= dict.fromkeys(["a", "b", "c"])
    pulsar.run(10)

    totals = read_totals()
    assert (len(list_names()), totals["topics"], totals["omittedTopics"]) == (2, 4, 2)
    assert "leaves out 2" in totals["notices"][0]


def test_figures_are_unknown_while_the_cluster_is_down(pulsar: SimulatedPulsar) -> None:
    pulsar.run(10)
    pulsar.is_down = True
    pulsar.run(10)

    assert Rest().json(CLASSIC_TOPICS)["topics"][0]["stats"] is None
    assert read_totals()["msgRateIn"] is None


def test_figures_are_unknown_once_no_worker_polls(pulsar: SimulatedPulsar) -> None:
    pulsar.run(10)
    ClassicNamespace.objects.update(listed_at=F("listed_at") - timedelta(minutes=4))

    assert Rest().json(CLASSIC_TOPICS)["topics"][0]["stats"] is None


def test_failed_listing_is_a_notice_and_harms_no_mirror(pulsar: SimulatedPulsar) -> None:
    pulsar.add("orders")
    pulsar.refused_paths.add(f"persistent/{NAMESPACE}")
    pulsar.run(10)
    Rest().call("POST", f"/admin/v2/namespaces/{LOCAL_NAMESPACE}/permissions/team", ["lookup"])

    assert "403" in read_totals()["notices"][0]
    assert read_totals("team")["notices"][0].endswith("A superuser can see the cause.")
    assert Rest().json(CLUSTER)["error"] is None


def test_hostile_names_and_figures_affect_only_their_topics(pulsar: SimulatedPulsar) -> None:
    hostile = "\x00\x1b[2J" + "x" * 100_000
    client = {"consumerName": hostile, "clientVersion": hostile, "address": hostile}
    cursor = {"type": "Failover", "consumers": [client, client]}
    pulsar.classic_topics = {
        "events": {"subscriptions": {hostile: cursor}},
        "huge": {"storageSize": 2**70},
        hostile: {},
        "../../tenants": {},
    }
    pulsar.run(10)

    events, huge = Rest().json(CLASSIC_TOPICS)["topics"]
    assert events["blockingClientCount"] == 2
    assert huge["stats"] is None
    assert read_totals()["omittedTopics"] == 2
    for path in (CLASSIC_TOPICS, EVENTS):
        body = Rest().call("GET", path).content
        assert len(body) < 10_000
        assert b"\\u00" not in body


def test_name_that_stays_after_a_migration_is_left_out(pulsar: SimulatedPulsar) -> None:
    pulsar.add("orders")
    pulsar.partitioned_names.append("orders")
    pulsar.run(10)

    assert list_names() == ["events"]


def test_topic_that_takes_a_migrated_topics_messages_is_not_shown_as_harmless(
    pulsar: SimulatedPulsar,
) -> None:
    pulsar.run(10)
    assert Rest().json(EVENTS)["loss"] is None

    ClassicTopic.objects.update(stray_partitions=["events"])

    (row,) = Rest().json(CLASSIC_TOPICS)["topics"]
    assert f"never get them: persistent://{NAMESPACE}/events" in row["loss"]["summary"]
    assert Rest().json(EVENTS)["loss"] == row["loss"]
