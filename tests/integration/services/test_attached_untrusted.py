"""Nothing that Pulsar reports about one topic harms another, or leads a request out of the topic's path."""

import json
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import quote, unquote

import httpx
import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from scalable.domain.attached.topics import Observation
from scalable.domain.diagnosis.problems import Resource, describe_attached_lag
from scalable.domain.errors import InvalidName
from scalable.domain.names import TopicName
from scalable.domain.properties import SERVER_PROPERTIES
from scalable.domain.subscriptions.lag import Explanation, Lag
from scalable.domain.topics import Layout
from scalable.metadata import attached
from scalable.models import AttachedCluster, AttachedTopic, AuditEvent
from scalable.services.attached.observations import MAX_CONSUMERS
from scalable.services.diagnosis import runs
from tests.support.attached import poll
from tests.support.rest.client import Rest
from tests.support.simulated_pulsar import MIRRORS, NAMESPACE, SimulatedPulsar, SimulatedTopic

pytestmark = pytest.mark.django_db(transaction=True)

CLUSTER = "/admin/v2/scalable-attachments/prod"


@dataclass
class AlteredTopic(SimulatedTopic):
    """A topic whose answers have other fields. `cursor` goes into each of its subscriptions."""

    in_metadata: dict[str, Any] = field(default_factory=dict)
    in_stats: dict[str, Any] = field(default_factory=dict)
    in_report: dict[str, Any] = field(default_factory=dict)
    cursor: dict[str, Any] = field(default_factory=dict)

    def metadata(self) -> dict[str, Any]:
        return super().metadata() | self.in_metadata

    def stats(self, *, is_reachable: bool) -> dict[str, Any]:
        stats = super().stats(is_reachable=is_reachable)
        for subscription in stats["subscriptions"].values():
            subscription |= self.cursor
        return stats | self.in_stats

    def segment_stats(self) -> dict[str, Any]:
        cursors = {name: {"msgBacklog": entries} | self.cursor for name, entries in self.backlogs.items()}
        return {"subscriptions": cursors}

    def report(self, name: str) -> dict[str, Any]:
        report = super().report(name)
        for segment in report.values():
            segment |= self.segment_stats() | self.in_report
        return report


class RecordingPulsar(SimulatedPulsar):
    """Keeps each request as it was sent. `canned` has answers by path."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.sent: list[httpx.Request] = []
        self.canned: dict[str, httpx.Response] = {}
        super().__init__(monkeypatch)

    def add_altered(self, name: str, **fields: Any) -> AlteredTopic:
        layout = Layout.initial(1, round(self.now().timestamp() * 1000))
        topic = self.topics[name] = AlteredTopic(layout, **fields)
        return topic

    def answer(self, request: httpx.Request) -> httpx.Response:
        self.sent.append(request)
        path = request.url.path.removeprefix("/admin/v2/")
        if path in self.canned:
            return self.canned[path]
        if request.method != "GET":
            return httpx.Response(204)
        if self.is_down or not path.startswith("scalable/") or (body := self._find(path)) is None:
            return super().answer(request)

        # Like Pulsar, and unlike httpx, this can send half of a surrogate pair.
        return httpx.Response(200, content=json.dumps(body))

    def _find(self, path: str) -> Any:
        name, _, resource = path.removeprefix(f"scalable/{NAMESPACE}/").partition("/")
        topic = self.topics.get(name)
        if isinstance(topic, AlteredTopic) and resource == "segments/0/stats":
            return topic.segment_stats()
        return super()._find(path)


@pytest.fixture
def pulsar(monkeypatch: pytest.MonkeyPatch) -> RecordingPulsar:
    monkeypatch.setattr("tests.support.simulated_pulsar.REPORT_SECONDS", 10)
    pulsar = RecordingPulsar(monkeypatch)
    monkeypatch.setattr("scalable.services.attached.inspection.database_now", pulsar.now)
    pulsar.brokers = ["one:8080", "two:8080"]
    pulsar.add("orders", backlogs={"billing": 0})
    pulsar.run(10)
    return pulsar


def read_observation(name: str) -> Observation:
    mirror = AttachedTopic.objects.get(remote_name=f"topic://{NAMESPACE}/{name}")
    return attached.read_observation(mirror.pk)


def list_stale() -> list[str]:
    return sorted(mirror.remote_name.name for mirror in attached.list_mirrors("prod") if mirror.stale)


def assert_orders_follows(pulsar: SimulatedPulsar) -> None:
    orders = pulsar.topics["orders"]
    orders.messages += 1
    pulsar.run(10)
    assert read_observation("orders").stats.storage_size == orders.stats(is_reachable=True)["storageSize"]
    assert "orders" not in list_stale()


# Generated texts

FRAGMENTS = [
    "\0",
    "\n",
    "\x1b",
    "\u2028",
    "/",
    "..",
    ".",
    "%",
    "%2F",
    "+",
    " ",
    "?",
    "#",
    ";",
    "\\",
    "é",
    "'",
    "x",
]
short_texts = st.lists(st.sampled_from(FRAGMENTS), max_size=4).map("".join) | st.text(max_size=8)
texts = short_texts | short_texts.map(lambda text: text * 10_000)
property_texts = texts | st.sampled_from(["\ud800", "-1", "9" * 5_000, f"topic://{NAMESPACE}/orders"])
CLIENT_FIELDS = ("consumerName", "producerName", "clientVersion", "address", "connectedSince")


def is_valid_topic(name: str) -> bool:
    try:
        TopicName("acme", "shop", name)
    except InvalidName:
        return False
    return True


def assert_stays_in_its_path(request: httpx.Request, *, topic: str) -> None:
    path = request.url.raw_path.decode().partition("?")[0].removeprefix("/admin/v2/")
    kind, *parts = path.split("/")
    if kind not in {"scalable", "segments", "topic"} or len(parts) == 2:
        assert request.method == "GET"
        assert kind.startswith("broker") or parts[:2] == NAMESPACE.split("/")
        return

    assert [unquote(part) for part in parts[:3]] in (["acme", "shop", "orders"], ["acme", "shop", topic])
    # What follows the topic must mean the same, however often Pulsar decodes it.
    assert all(part == quote(part, safe=":=@,") and part not in {"", ".", ".."} for part in parts[3:])


@pytest.mark.nightly
@settings(max_examples=25, suppress_health_check=list(HealthCheck))
@given(
    name=st.just("scratch") | short_texts.filter(lambda name: name != "orders"),
    subscriptions=st.lists(texts | short_texts.map("scalable-topics-{}".format), min_size=1, max_size=3),
    client=st.fixed_dictionaries(dict.fromkeys(CLIENT_FIELDS, texts)),
    properties=st.dictionaries(
        property_texts | st.sampled_from(SERVER_PROPERTIES), property_texts, max_size=3
    ),
)
@example(
    name="a+b c?",
    subscriptions=["\0", "a?b", "a/b", "x" * 100_000, "plain"],
    client=dict.fromkeys(CLIENT_FIELDS, "\0" * 100_000),
    properties={"\0": "\0" * 100_000, "\ud800": "\ud800"},
)
def test_hostile_text_harms_no_topic(
    rest: Rest,
    pulsar: RecordingPulsar,
    name: str,
    subscriptions: list[str],
    client: dict[str, str],
    properties: dict[str, str],
) -> None:
    assert rest.call("POST", CLUSTER, {"allows": ["subscriptions"], "mode": "manage"}).status_code == 204
    pulsar.topics = {"orders": pulsar.topics["orders"]}
    pulsar.run(10)
    pulsar.sent.clear()

    topic = pulsar.add_altered(
        name,
        backlogs=dict.fromkeys(subscriptions, 5),
        cursor={"consumers": [client]},
        in_metadata={"properties": properties},
        in_stats={"producers": [client]},
        in_report={"publishers": [client]},
    )
    pulsar.run(20)  # This includes an inspection of the backlogs.
    assert_orders_follows(pulsar)
    runs.diagnose()
    assert list_stale() == []

    if is_valid_topic(name):
        mirror = f"{MIRRORS}/{quote(name, safe='')}"
        shown = [rest.json(mirror), rest.json(f"{mirror}/stats"), AttachedTopic.objects.values().last()]
        assert len(repr(shown)) < 200_000

        topic.cursor = {}
        for subscription in read_observation(name).stats.subscriptions:
            response = rest.call("DELETE", f"{mirror}/subscriptions/{quote(subscription, safe='')}")
            assert response.status_code < 500
    else:
        assert len(attached.list_mirrors("prod")) == 1

    for request in pulsar.sent:
        assert_stays_in_its_path(request, topic=name)


# What cannot be cleaned


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize(
    "fields",
    [
        {"in_metadata": {"autoScalePolicy": {"enabled": "\0"}}},
        {"in_metadata": {"autoScalePolicy": {"enabled": "x" * 10_000}}},
        {"in_stats": {"storageSize": 2**70}},
        {"in_stats": {"producers": [{}] * 600_000}},
        {"cursor": {"msgBacklog": 2**63}},
    ],
    ids=["nul", "long", "size", "many", "backlog"],
)
def test_unusable_answer_makes_only_its_topic_stale(
    rest: Rest, pulsar: RecordingPulsar, fields: dict[str, Any]
) -> None:
    topic = pulsar.add_altered("scratch", backlogs={"billing": 1})
    pulsar.run(10)
    vars(topic).update(fields)
    pulsar.brokers = None

    assert_orders_follows(pulsar)
    assert (list_stale(), rest.json(CLUSTER)["state"]) == (["scratch"], "CONNECTED")


@pytest.mark.nightly
def test_reading_that_the_database_rejects_makes_only_its_topic_stale(
    rest: Rest, pulsar: RecordingPulsar, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("scalable.domain.attached.topics.clean_fields", lambda *fields: None)
    for name in ("first", "second", "third"):
        pulsar.add(name)
    topic = pulsar.add_altered("scratch", in_stats={"producers": [{"producerName": "\0"}]})

    assert_orders_follows(pulsar)
    assert (list_stale(), rest.json(CLUSTER)["state"]) == (["scratch"], "CONNECTED")

    topic.in_stats = {}
    pulsar.run(10)
    assert (list_stale(), rest.json(CLUSTER)["error"]) == ([], None)


def test_error_of_pulsar_is_cleaned(rest: Rest, pulsar: RecordingPulsar) -> None:
    pulsar.add("scratch")
    reason = {"reason": "bad\0name" * 10_000}
    pulsar.canned[f"scalable/{NAMESPACE}/scratch/stats"] = httpx.Response(500, json=reason)

    assert_orders_follows(pulsar)
    error = rest.json(CLUSTER)["error"]
    assert "bad\N{REPLACEMENT CHARACTER}name" in error
    assert len(error) < 500


def test_namespace_that_cannot_be_listed_leaves_the_others_current(
    rest: Rest, pulsar: RecordingPulsar
) -> None:
    rest.call("POST", f"{CLUSTER}?force=true", {"namespaces": [NAMESPACE, "acme/lab"]})
    pulsar.canned["scalable/acme/lab"] = httpx.Response(200, content="[" * 100_000)

    assert_orders_follows(pulsar)
    assert "GET scalable/acme/lab" in rest.json(CLUSTER)["error"]


def test_listed_names_lead_no_request_elsewhere(rest: Rest, pulsar: RecordingPulsar) -> None:
    rest.call("POST", CLUSTER, {"namespaces": []})
    pulsar.canned = {
        "tenants": httpx.Response(200, json=["acme", "..", "a/b", "\0"]),
        "namespaces/acme": httpx.Response(200, json=[NAMESPACE, "acme/..", "acme/a/b", "other/shop"]),
        f"scalable/{NAMESPACE}": httpx.Response(200, json=["topic://other/shop/x", "topic://acme/shop/.."]),
    }
    pulsar.brokers = ["one:8080", "two:8080/x?"]
    pulsar.sent.clear()
    poll()

    assert {request.url.host for request in pulsar.sent} == {"pulsar"}
    paths = {request.url.path.removeprefix("/admin/v2/") for request in pulsar.sent}
    unexpected = paths - {*pulsar.canned, "brokers", "brokers/version"}
    assert all("acme/shop/orders" in path for path in unexpected)


def test_partition_of_another_topic_is_refused(pulsar: RecordingPulsar) -> None:
    topic = pulsar.add_altered("scratch")
    pulsar.run(10)
    segment = topic.layout.to_json()["segments"]["0"] | {"legacyTopicName": "persistent://other/shop/scratch"}
    topic.in_metadata = {"segments": {"0": segment}}
    pulsar.brokers = None

    assert_orders_follows(pulsar)
    assert list_stale() == ["scratch"]


def test_only_some_consumers_are_stored_but_all_are_counted(pulsar: RecordingPulsar) -> None:
    def stream(count: int) -> dict[str, Any]:
        return {"type": "STREAM", "consumers": [{"consumerName": str(number)} for number in range(count)]}

    pulsar.add_altered("scratch", in_stats={"subscriptions": {"many": stream(5_000), "few": stream(3)}})
    pulsar.run(20)

    stored = read_observation("scratch").stats.subscriptions
    assert (len(stored["many"].consumers), stored["many"].consumer_count) == (MAX_CONSUMERS - 3, 5_000)
    assert len(stored["few"].consumers) == stored["few"].consumer_count == 3


def test_outdated_broker_is_not_asked_for_the_stats_of_an_encoded_name(
    rest: Rest, pulsar: RecordingPulsar
) -> None:
    pulsar.add("eu+us")
    pulsar.run(10)
    assert list_stale() == []

    pulsar.versions["two:8080"] = "5.0.1"
    pulsar.add("new orders")
    pulsar.sent.clear()
    assert_orders_follows(pulsar)

    assert (list_stale(), rest.json(CLUSTER)["topics"]) == (["eu+us"], 2)
    assert "needs URL encoding" in rest.json(CLUSTER)["error"]
    assert {request.url.path for request in pulsar.sent if request.url.path.endswith("/stats")} == {
        f"/admin/v2/scalable/{NAMESPACE}/orders/stats"
    }


def test_commands_that_are_shown_have_no_hostile_name(rest: Rest, pulsar: RecordingPulsar) -> None:
    pulsar.add("a?b c", backlogs={"plain": 5, "x?y": 5})
    pulsar.run(10)
    mirror = f"{MIRRORS}/a%3Fb%20c"

    refusals = json.dumps(rest.json(mirror)["refusals"])
    assert f"DELETE /admin/v2/scalable/{NAMESPACE}/a%3Fb%20c/subscriptions/NAME" in refusals
    assert f"delete '{NAMESPACE}/a?b c'" in refusals

    lag = Lag(
        lag_ms=600_000,
        threshold_ms=1,
        backlog=5,
        consumers=0,
        suggested_consumers=0,
        capacity=0,
        clears_in_seconds=None,
    )
    fixes = [
        describe_attached_lag(
            Resource(),
            name,
            lag,
            Explanation("no_consumers"),
            is_exact=True,
            remote_name=TopicName("a", "b", "c"),
        ).fix
        for name in ("plain", "x?y")
    ]
    assert ["pulsar-admin" in fix for fix in fixes] == [True, False]
    assert fixes[0].index("on the subscription's page") < fixes[0].index("pulsar-admin")


# Access


def test_deselected_namespace_is_closed_before_a_poll(rest: Rest, pulsar: RecordingPulsar) -> None:
    allows = ["messages", "produce", "subscriptions", "topics", "policies"]
    assert rest.call("POST", f"{CLUSTER}?force=true", {"namespaces": ["acme/lab"]}).status_code == 204
    AttachedCluster.objects.update(allows=allows)
    pulsar.sent.clear()

    namespace = f"/admin/v2/namespaces/pulsar.prod.{NAMESPACE}"
    for method, path, body in [
        ("GET", f"{MIRRORS}/orders/messages", None),
        ("POST", f"{MIRRORS}/orders/messages", {"value": 1}),
        ("DELETE", f"{MIRRORS}/orders/subscriptions/billing", None),
        ("DELETE", f"{MIRRORS}/orders", None),
        ("GET", f"{namespace}/settings", None),
        ("DELETE", f"{namespace}/retentionPolicy", None),
    ]:
        assert rest.error(method, path, body) == (404, "namespace_not_found"), path
    assert pulsar.sent == []

    pulsar.is_down = True
    poll()
    assert attached.list_mirrors("prod") == []


def test_detaching_deletes_the_webhooks_of_the_cluster(rest: Rest, pulsar: RecordingPulsar) -> None:
    scopes = {
        "all": "",
        "local": "public",
        "tenant": "pulsar.prod.acme",
        "topic": f"pulsar.prod.{NAMESPACE}/x",
    }
    for name, scope in scopes.items():
        response = rest.call(
            "PUT", f"/admin/v2/webhooks/{name}", {"url": "https://example.com", "scope": scope}
        )
        assert response.status_code < 300

    rest.call("DELETE", CLUSTER)
    poll()

    assert [webhook["name"] for webhook in rest.json("/admin/v2/webhooks")["webhooks"]] == ["all", "local"]
    assert AuditEvent.objects.filter(action="webhook.delete").count() == 2
