"""Change the topics and subscriptions of a real broker."""

import json
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from urllib.parse import quote

import pytest

from scalable.domain.errors import PulsarRefused, PulsarUnavailable
from scalable.models import AuditEvent
from scalable.pulsar.admin import PulsarAdmin
from scalable.pulsar.broker import Broker
from scalable.pulsar.protocol import commands
from scalable.services.backends.pulsar_pages import read_page
from tests.support.attached import poll
from tests.support.binary import RawClient
from tests.support.pulsar import PulsarCluster
from tests.support.rest.client import ROOT, Rest

pytestmark = pytest.mark.django_db(transaction=True)

CLUSTER = "/admin/v2/scalable-attachments/prod"
CHANGES = "/admin/v2/configuration/changes"
ALLOWANCES = ["messages", "produce", "subscriptions", "topics", "policies"]
REQUEST = PulsarAdmin.request


class Orders:
    """The topic `orders` of an attached namespace, with the subscription `billing`."""

    def __init__(self, rest: Rest, cluster: PulsarCluster, admin: PulsarAdmin, namespace: str) -> None:
        self.rest, self.cluster, self.admin, self.namespace = rest, cluster, admin, namespace
        self.mirror = f"{ROOT}/pulsar.prod.{namespace}/orders"
        self.billing = f"{self.mirror}/subscriptions/billing"
        self.policies = f"/admin/v2/namespaces/pulsar.prod.{namespace}"

    def change(self, method: str, path: str, body: object = None) -> Any:
        response = self.rest.call(method, path, body)
        assert response.status_code < 300, response.content
        return response.json() if response.content else None

    def in_pulsar(self, method: str, suffix: str = "") -> Any:
        response = REQUEST(self.admin, method, f"scalable/{self.namespace}/orders{suffix}")
        return response.json() if response.content else None

    def send(self, count: int) -> int:
        """Return a time after these messages, and before all later ones."""
        for number in range(count):
            self.change("POST", f"{self.mirror}/messages", {"key": f"k{number}", "value": number})
        time.sleep(0.002)
        return time.time_ns() // 1_000_000

    def set_retention(self, *, minutes: int, size_mib: int = -1) -> None:
        retention = {"retentionTimeInMinutes": minutes, "retentionSizeInMB": size_mib}
        self.admin.request("POST", f"namespaces/{self.namespace}/retention", json=retention)

    def set_own(self, *, minutes: int, ttl_seconds: int, is_global: bool = False) -> None:
        path, params = f"topic/{self.namespace}/orders", {"isGlobal": is_global}
        retention = {"retentionTimeInMinutes": minutes, "retentionSizeInMB": -1 if minutes else 0}
        self.admin.request("POST", f"{path}/retention", params=params, json=retention)
        self.admin.request("POST", f"{path}/messageTTL", params={**params, "messageTTL": ttl_seconds})

    def list_changes(self, topic: str = "", **values: object) -> dict[str, Any]:
        """Return a list of changes for the namespace or a topic, which may do harm."""
        target = f"pulsar.prod.{self.namespace}/{topic}".rstrip("/")
        changes = [{"target": target, "setting": name, "new": new} for name, new in values.items()]
        return {"changes": changes, "allowDisruption": True}

    def preview(self, topic: str = "", **values: object) -> Any:
        """Return the outcome of the first change."""
        return self.change("POST", f"{CHANGES}?preview=true", self.list_changes(topic, **values))["changes"][
            0
        ]

    def apply(self, topic: str = "", **values: object) -> None:
        report = self.change("POST", CHANGES, self.list_changes(topic, **values))
        assert report["complete"], report["error"]

    def show_own(self) -> list[tuple[Any, str]]:
        """Return the topic's retention and TTL, each with its source."""
        settings = self.rest.json(f"{self.mirror}/settings")["settings"]
        return [(setting["value"], setting["source"]) for setting in settings[:2]]

    def read_quota(self) -> tuple[int, str]:
        quota = self.admin.get(f"namespaces/{self.namespace}/backlogQuotaMap")["destination_storage"]
        return quota["limitSize"], quota["policy"]

    def backlogs(self) -> dict[str, int]:
        subscriptions = self.in_pulsar("GET", "/stats")["subscriptions"]
        return {name: stats["msgBacklog"] for name, stats in subscriptions.items()}

    @contextmanager
    def consumer(self, sub_type: commands.SubType = commands.SubType.SHARED) -> Iterator[None]:
        segment = self.in_pulsar("GET", "/stats")["layout"]["segments"]["0"]["name"]
        subscribe = commands.Subscribe(
            topic=segment,
            subscription="billing",
            sub_type=sub_type,
            consumer_name="worker-1",
            consumer_id=1,
            request_id=1,
        )
        with RawClient(self.cluster.service_url) as client:
            client.request(subscribe, commands.Success)
            yield
            client.request(commands.CloseConsumer(consumer_id=1, request_id=2), commands.Success)


@pytest.fixture
def orders(rest: Rest, pulsar_cluster: PulsarCluster, pulsar_namespace: str) -> Iterator[Orders]:
    with pulsar_cluster.admin() as admin:
        orders = Orders(rest, pulsar_cluster, admin, pulsar_namespace)
        urls = {"adminUrl": pulsar_cluster.admin_url, "serviceUrl": pulsar_cluster.service_url}
        orders.change("PUT", CLUSTER, {**urls, "namespaces": [pulsar_namespace], "allows": ALLOWANCES})
        orders.change("PUT", orders.mirror, {"team": "shop"})
        orders.change("PUT", f"{orders.billing}?type=QUEUE")
        yield orders


def outcomes(action: str) -> list[str]:
    return list(AuditEvent.objects.filter(action=action).order_by("pk").values_list("outcome", flat=True))


@pytest.mark.nightly
def test_topic_is_created_only_in_an_attached_namespace_that_exists(rest: Rest, orders: Orders) -> None:
    assert orders.in_pulsar("GET")["properties"] == rest.json(orders.mirror)["properties"] == {"team": "shop"}
    assert outcomes("topic.create") == ["requested", "done"]
    assert rest.error("PUT", orders.mirror) == (409, "topic_exists")
    assert rest.error("PUT", f"{orders.mirror}2?numInitialSegments=65") == (412, "invalid_initial_segments")
    assert rest.error("PUT", f"{ROOT}/pulsar.prod.public/default/other") == (404, "namespace_not_found")

    orders.change("POST", f"{CLUSTER}?force=true", {"namespaces": [orders.namespace, "public/missing"]})
    assert rest.error("PUT", f"{ROOT}/pulsar.prod.public/missing/other") == (404, "namespace_not_found")
    assert orders.admin.get("scalable/public/missing") == []

    incarnation = rest.json(orders.mirror)["incarnation"]
    poll()
    assert (rest.json(orders.mirror)["incarnation"], rest.json(CLUSTER)["error"]) == (incarnation, None)


def test_topic_in_use_is_deleted_only_by_force_and_leaves_nothing(rest: Rest, orders: Orders) -> None:
    orders.send(2)
    with orders.consumer():
        assert rest.error("DELETE", orders.mirror) == (409, "topic_in_use")
        assert rest.error("DELETE", f"{orders.mirror}?force=true&expectedEpoch=7") == (409, "epoch_mismatch")

    segment = orders.in_pulsar("GET", "/stats")["layout"]["segments"]["0"]["name"]
    with RawClient(orders.cluster.service_url) as client:
        subscribe = commands.Subscribe(
            topic=segment, subscription="billing", sub_type=1, consumer_id=1, request_id=1
        )
        client.request(subscribe, commands.Success)
        orders.change("DELETE", f"{orders.mirror}?force=true")

    assert rest.error("GET", orders.mirror) == (404, "topic_not_found")
    assert outcomes("topic.delete")[-2:] == ["requested", "done"]
    orders.change("PUT", orders.mirror)
    assert orders.backlogs() == {}
    assert rest.json(f"{orders.mirror}/messages")["messages"] == []


def test_grants_of_a_topic_do_not_reach_its_successor(rest: Rest, orders: Orders) -> None:
    orders.in_pulsar("DELETE")
    orders.in_pulsar("PUT")
    assert rest.error("DELETE", orders.mirror) == (404, "topic_deleted")
    assert rest.error("PUT", orders.billing) == (404, "topic_deleted")
    assert rest.error("POST", f"{orders.mirror}/messages", {"value": 1}) == (404, "topic_deleted")


@pytest.mark.nightly
@pytest.mark.parametrize(
    "path", ["{mirror}/messages", "{mirror}/subscriptions/billing/peek", "{schemas}/schemas"]
)
def test_successor_of_a_topic_is_not_read(rest: Rest, orders: Orders, path: str) -> None:
    url = path.format(
        mirror=orders.mirror, schemas=f"/admin/v2/schemas/pulsar.prod.{orders.namespace}/orders"
    )
    rest.json(url)

    orders.in_pulsar("DELETE", "?force=true")
    orders.in_pulsar("PUT")
    assert rest.error("GET", url) == (404, "topic_deleted")


def test_topic_that_is_replaced_during_a_read_is_not_shown(
    rest: Rest, orders: Orders, monkeypatch: pytest.MonkeyPatch
) -> None:
    def replace_and_read(*arguments: Any, **options: Any) -> Any:
        orders.in_pulsar("DELETE", "?force=true")
        orders.in_pulsar("PUT")
        return read_page(*arguments, **options)

    monkeypatch.setattr("scalable.services.backends.pulsar.read_page", replace_and_read)
    assert rest.error("GET", f"{orders.mirror}/messages") == (404, "topic_deleted")


@pytest.mark.nightly
def test_topics_whose_names_need_encoding_work_and_stay_apart(rest: Rest, orders: Orders) -> None:
    names = ["eu+us", "eu us", "eu%20us", "café?"]
    mirrors = [f"{ROOT}/pulsar.prod.{orders.namespace}/{quote(name, safe='')}" for name in names]
    for number, (name, mirror) in enumerate(zip(names, mirrors, strict=True)):
        orders.admin.request("PUT", f"scalable/{orders.namespace}/{quote(name, safe='')}")
        poll()
        orders.change("PUT", f"{mirror}/subscriptions/only-{number}?type=QUEUE")
        orders.change("POST", f"{mirror}/messages", {"key": name, "value": 1})

        definition = json.dumps({"type": "record", "name": f"Only{number}", "fields": []})
        schema = commands.Schema(name="order", type=4, schema_data=definition.encode())
        segment = f"segment://{orders.namespace}/{name}/0000-ffff-0"
        with RawClient(orders.cluster.service_url) as client:
            producer = commands.Producer(topic=segment, producer_id=1, request_id=1, schema=schema)
            client.request(producer, commands.ProducerSuccess)

    poll()
    assert (rest.json(CLUSTER)["error"], rest.json(CLUSTER)["staleTopics"]) == (None, 0)
    for number, (name, mirror) in enumerate(zip(names, mirrors, strict=True)):
        assert list(rest.json(f"{mirror}/stats")["subscriptions"]) == [f"only-{number}"]
        assert [message["key"] for message in rest.json(f"{mirror}/messages")["messages"]] == [name]
        assert f"Only{number}" in rest.json(f"{mirror.replace(ROOT, '/admin/v2/schemas')}/schema")["data"]


def test_message_goes_to_the_segment_of_its_key_before_the_next_poll(rest: Rest, orders: Orders) -> None:
    orders.in_pulsar("POST", "/split/0")
    path = f"{orders.mirror}/messages"
    sent = {
        key: orders.change("POST", path, {"key": key, "value": "é", "properties": {"a": "b"}})["messageIds"][
            0
        ]
        for key in "abcdef"
    }

    poll()
    assert {message_id["segmentId"] for message_id in sent.values()} == {1, 2}
    for key, message_id in sent.items():
        (message,) = rest.json(f"{path}?key={key}")["messages"]
        assert message == message | message_id | {"value": "é", "properties": {"a": "b"}}

    assert rest.error("POST", path, [{"value": 1}, {"value": 2}]) == (412, "owned_by_pulsar")
    assert rest.error("PUT", f"{orders.mirror}/uploads/u?format=lines", b"1") == (412, "owned_by_pulsar")
    assert orders.backlogs() == {"billing": 6}


def test_backlog_quota_refuses_a_message_and_makes_a_replay_harmful(rest: Rest, orders: Orders) -> None:
    orders.send(1)
    quota = {"limitSize": 1, "limitTime": -1, "policy": "producer_exception"}
    orders.admin.request("POST", f"namespaces/{orders.namespace}/backlogQuota", json=quota)
    orders.admin.request("PUT", f"namespaces/{orders.namespace}/unload")
    assert orders.backlogs() == {"billing": 1}
    assert rest.error("POST", f"{orders.mirror}/messages", {"value": 1}) == (412, "pulsar_refused")

    preview = orders.change("POST", f"{orders.billing}/seek?timestamp=0&preview=true")
    assert (preview["harmful"], "rejects producers" in preview["warnings"][0]) == (True, True)

    target = f"pulsar.prod.{orders.namespace}/orders"
    listed = {"changes": [{"target": target, "subscription": "audit", "setting": "subscription", "new": {}}]}
    assert rest.error("POST", CHANGES, listed)[1] == "change_harmful"
    assert orders.change("POST", CHANGES, listed | {"allowDisruption": True})["complete"]
    assert orders.backlogs() == {"billing": 1, "audit": 1}


def test_new_subscription_starts_where_it_is_asked_to_even_in_sealed_segments(
    rest: Rest, orders: Orders
) -> None:
    after_two_ms = orders.send(2)
    orders.send(3)
    orders.in_pulsar("POST", "/split/0")
    orders.send(4)

    path = f"{orders.mirror}/subscriptions"
    orders.change("PUT", f"{path}/all-of-it")
    orders.change("PUT", f"{path}/later?timestamp={after_two_ms}")
    orders.change("PUT", f"{path}/new?initialPosition=latest")
    orders.change("PUT", f"{path}/later?initialPosition=latest")
    assert orders.backlogs() == {"billing": 9, "all-of-it": 9, "later": 7, "new": 0}
    assert rest.json(f"{path}/later")["msgBacklog"] == 7

    assert rest.error("PUT", f"{path}/new?type=QUEUE") == (409, "subscription_type_mismatch")
    for option in ("type=CHECKPOINT", "exclusive=true", "holdsPruning=false", "replicated=true", "role=ada"):
        assert rest.error("PUT", f"{path}/other?{option}") == (400, "invalid_parameter")


def test_rewind_and_clearing_across_a_split(rest: Rest, orders: Orders) -> None:
    after_two_ms = orders.send(2)
    orders.send(3)
    orders.in_pulsar("POST", "/split/0")
    orders.send(4)
    orders.set_retention(minutes=-1)

    clear, seek = f"{orders.billing}/skip-all", f"{orders.billing}/seek?timestamp={after_two_ms}"
    preview = orders.change("POST", f"{clear}?preview=true")
    expected = {"backlogBefore": 9, "backlogAfter": 0, "harmful": True, "estimated": True}
    assert preview == preview | expected
    assert "no undo" in preview["warnings"][-1]

    preview = orders.change("POST", f"{seek}&preview=true")
    assert (preview["harmful"], preview["backlogAfterKnown"]) == (True, False)
    assert "count as acknowledged" in preview["warnings"][0]
    assert (orders.backlogs(), outcomes("subscription.seek")) == ({"billing": 9}, [])

    orders.change("POST", clear)
    assert orders.backlogs() == {"billing": 0}
    orders.change("POST", seek)
    assert orders.backlogs() == {"billing": 7}
    assert rest.json(orders.billing)["msgBacklog"] == 7
    assert [change["action"] for change in rest.json(f"{orders.mirror}/changes")["changes"]][:2] == [
        "subscription.seek",
        "subscription.clear_backlog",
    ]


@pytest.mark.nightly
def test_what_pulsar_would_silently_ignore_is_refused(rest: Rest, orders: Orders) -> None:
    for method, suffix in [("DELETE", ""), ("POST", "/seek?timestamp=0"), ("POST", "/skip-all")]:
        path = f"{orders.mirror}/subscriptions/missing{suffix}"
        assert rest.error(method, path) == (404, "subscription_not_found")
    for name in ("scalable-topics-hold-1", "scalable%252Dtopics-hold-1"):
        assert rest.error("PUT", f"{orders.mirror}/subscriptions/{name}") == (400, "invalid_name")

    seek = f"{orders.billing}/seek?timestamp=0"
    with orders.consumer(commands.SubType.EXCLUSIVE):
        assert rest.error("POST", seek) == (409, "consumers_connected")
    with orders.consumer():
        assert not orders.change("POST", f"{seek}&preview=true")["harmful"]
        assert rest.error("DELETE", f"{orders.billing}?force=true") == (409, "consumers_connected")

    orders.change("DELETE", orders.billing)
    assert orders.backlogs() == {}
    assert rest.json(f"{orders.mirror}/subscriptions") == {"subscriptions": []}


@pytest.mark.nightly
def test_change_that_pulsar_only_pretends_is_an_error(
    rest: Rest, orders: Orders, monkeypatch: pytest.MonkeyPatch
) -> None:
    def request(admin: PulsarAdmin, method: str, path: str, **options: Any) -> Any:
        return REQUEST(admin, method, path, **options) if method == "GET" else None

    orders.send(1)
    orders.set_retention(minutes=1)
    orders.set_own(minutes=1, ttl_seconds=600, is_global=True)
    monkeypatch.setattr(PulsarAdmin, "request", request)
    monkeypatch.setattr("scalable.services.attached.attempts.READ_BACK_DELAYS_SECONDS", [0])
    for method, path in [
        ("POST", f"{orders.billing}/skip-all"),
        ("DELETE", orders.billing),
        ("PUT", f"{orders.billing}2"),
        ("DELETE", f"{orders.mirror}?force=true"),
        ("PUT", f"{orders.mirror}2"),
        ("DELETE", f"{orders.policies}/retentionPolicy"),
        ("DELETE", f"{orders.mirror}/retentionPolicy"),
    ]:
        assert rest.error(method, path) == (409, "pulsar_change_ignored"), path


def test_request_with_a_lost_answer_is_never_repeated(
    rest: Rest, orders: Orders, monkeypatch: pytest.MonkeyPatch
) -> None:
    def request(admin: PulsarAdmin, method: str, path: str, **options: Any) -> Any:
        response = REQUEST(admin, method, path, **options)
        if method != "GET":
            raise PulsarUnavailable(problem="timed out")
        return response

    def exchange(broker: Broker, command: Any, *arguments: Any) -> Any:
        answer = real_exchange(broker, command, *arguments)
        if isinstance(command, commands.Send):
            raise PulsarUnavailable(problem="timed out")
        return answer

    orders.send(2)
    real_exchange = Broker.request
    monkeypatch.setattr(PulsarAdmin, "request", request)
    monkeypatch.setattr(Broker, "request", exchange)

    unknown = (409, "pulsar_outcome_unknown")
    for _ in range(2):
        assert rest.error("POST", f"{orders.billing}/skip-all", Idempotency_Key="clear") == unknown
        assert (
            rest.error("POST", f"{orders.mirror}/messages", {"value": 1}, Idempotency_Key="send") == unknown
        )
        assert orders.backlogs() == {"billing": 1}
    assert outcomes("subscription.clear_backlog")[:2] == ["requested", "pulsar_outcome_unknown"]


def test_each_change_needs_its_allowance_and_its_permission(rest: Rest, orders: Orders) -> None:
    changes = [
        ("produce", "POST", f"{orders.mirror}/messages", {"value": 1}),
        ("subscriptions", "PUT", f"{orders.billing}2", None),
        ("subscriptions", "POST", f"{orders.billing}/seek?timestamp=0", None),
        ("subscriptions", "POST", f"{orders.billing}/skip-all", None),
        ("subscriptions", "DELETE", orders.billing, None),
        ("policies", "POST", f"{orders.policies}/retentionPolicy", {"retentionSeconds": 60}),
        ("policies", "POST", f"{orders.policies}/quota", {"messageTtlSeconds": 60}),
        ("policies", "POST", f"{orders.mirror}/retentionPolicy", {"retentionSeconds": 60}),
        ("policies", "POST", f"{orders.mirror}/quota", {"messageTtlSeconds": 60}),
        ("topics", "PUT", f"{orders.mirror}2", None),
        ("topics", "DELETE", orders.mirror, None),
    ]
    ada, grant = Rest("ada"), f"{orders.policies}/permissions/ada"
    orders.change("POST", grant, ["consume", "read"])
    for _, method, path, body in changes:
        assert ada.error(method, path, body) == (403, "forbidden"), path

    orders.change("POST", grant, ["admin"])
    for allowance, method, path, body in changes:
        orders.change("POST", CLUSTER, {"allows": [other for other in ALLOWANCES if other != allowance]})
        refusal = ada.call(method, path, body).json()
        assert refusal["code"] == "not_allowed_by_cluster"
        assert f"{orders.namespace}" in refusal["hint"]

        orders.change("POST", CLUSTER, {"allows": ALLOWANCES})
        assert ada.call(method, path, body).status_code < 300, path
    assert AuditEvent.objects.filter(actor="ada", outcome="done").count() == len(changes)


@pytest.mark.nightly
def test_rewind_into_a_sealed_segment_is_harmless(orders: Orders) -> None:
    orders.set_retention(minutes=10)
    orders.send(3)
    orders.in_pulsar("POST", "/split/0")
    orders.change("POST", f"{orders.billing}/skip-all")

    seek = f"{orders.billing}/seek?timestamp=0"
    assert not orders.change("POST", f"{seek}&preview=true")["harmful"]
    orders.change("POST", seek)
    assert orders.backlogs() == {"billing": 3}


def test_deletion_protection_stops_users_but_not_the_poll(rest: Rest, orders: Orders) -> None:
    change = {"target": f"pulsar.prod.{orders.namespace}", "setting": "deletionProtection", "new": True}
    assert orders.change("POST", CHANGES, {"changes": [change]})["complete"]
    assert rest.error("DELETE", f"{orders.mirror}?force=true")[1] == "topic_protected"
    assert orders.change("POST", f"{CHANGES}?preview=true", {"changes": [change | {"new": None}]})["harmful"]

    orders.in_pulsar("DELETE")
    poll()
    assert rest.error("GET", orders.mirror) == (404, "topic_not_found")


@pytest.mark.nightly
def test_policies_are_previewed_set_and_removed_in_pulsar(rest: Rest, orders: Orders) -> None:
    def listed(**values: object) -> dict[str, Any]:
        target = f"pulsar.prod.{orders.namespace}"
        return {"changes": [{"target": target, "setting": name, "new": new} for name, new in values.items()]}

    def shown(field: str) -> list[Any]:
        return [setting[field] for setting in rest.json(f"{orders.policies}/settings")["settings"][:4]]

    def in_pulsar(name: str) -> Any:
        return orders.admin.get(f"namespaces/{orders.namespace}/{name}")

    assert (shown("value"), set(shown("source"))) == ([0, -1, -1, "reject"], {"default"})
    orders.set_retention(minutes=60, size_mib=500)
    assert "500 MiB" in shown("help")[0]

    assert orders.change("POST", CHANGES, listed(retention="2 days"))["complete"]
    assert in_pulsar("retention") == {"retentionTimeInMinutes": 2_880, "retentionSizeInMB": 500}

    limits = listed(quotaAction="drop_oldest", backlogQuota=1_000_000, messageTtl="1 hour")
    report = orders.change("POST", f"{CHANGES}?preview=true", limits)
    assert all("no undo" in outcome["effects"][0]["description"] for outcome in report["changes"])
    assert rest.error("POST", CHANGES, limits)[1] == "change_harmful"
    assert orders.change("POST", CHANGES, limits | {"allowDisruption": True})["complete"]
    assert shown("own") == [172_800, 3_600, 1_000_000, "drop_oldest"]
    assert in_pulsar("messageTTL") == 3_600
    assert in_pulsar("backlogQuotaMap")["destination_storage"]["policy"] == "consumer_backlog_eviction"

    quota = f"{orders.policies}/quota"
    assert rest.error("POST", quota, {"backlogBytes": 2**40}) == (412, "pulsar_refused")
    orders.change("POST", quota, {"messageTtlSeconds": -1, "action": "reject"})
    assert shown("own") == [172_800, -1, 1_000_000, "reject"]
    orders.change("DELETE", quota)
    orders.change("DELETE", f"{orders.policies}/retentionPolicy")
    assert shown("own") == [None] * 4

    for refused in (listed(retention=90), listed(quotaAction="drop_oldest")):
        assert rest.error("POST", f"{CHANGES}?preview=true", refused) == (400, "invalid_parameter")
    assert rest.error("POST", quota, {"storageBytes": 1, "backlogBytes": 1}) == (412, "owned_by_pulsar")
    for_topic = {"backlogBytes": 60}
    assert rest.error("POST", f"{orders.mirror}/quota", for_topic) == (412, "owned_by_pulsar")


def describe_effects(outcome: dict[str, Any]) -> str:
    return "; ".join(effect["description"] for effect in outcome["effects"])


def replace_configuration(monkeypatch: pytest.MonkeyPatch, values: dict[str, str] | None) -> None:
    """Change what the shared broker reports as its configuration, or with None refuse it."""
    real_get = PulsarAdmin.get

    def get(admin: PulsarAdmin, path: str, **options: Any) -> Any:
        if not path.startswith("brokers/configuration"):
            return real_get(admin, path, **options)
        if values is None:
            raise PulsarRefused(request=f"GET {path}", status=401, problem="needs a superuser")
        return real_get(admin, path, **options) | values

    monkeypatch.setattr(PulsarAdmin, "get", get)


@pytest.mark.nightly
def test_topic_shows_the_policies_in_force(orders: Orders) -> None:
    def preview_reset() -> str:
        return " ".join(orders.change("POST", f"{orders.billing}/seek?timestamp=0&preview=true")["warnings"])

    orders.send(1)
    assert orders.show_own() == [(0, "default"), (-1, "default")]
    orders.apply(retention="forever", messageTtl="1 day")
    assert orders.show_own() == [(-1, "namespace"), (86_400, "namespace")]

    orders.set_own(minutes=5, ttl_seconds=600, is_global=True)
    assert orders.show_own() == [(300, "topic"), (600, "topic")]
    assert "retention is 5 minutes. The topic's TTL expires messages older than 10 minutes" in preview_reset()

    orders.set_own(minutes=0, ttl_seconds=0)
    assert orders.show_own() == [(0, "topic"), (-1, "topic")]
    assert ("has no retention" in preview_reset(), "TTL" in preview_reset()) == (True, False)


@pytest.mark.nightly
def test_topics_policies_are_changed_audited_and_restored(rest: Rest, orders: Orders) -> None:
    def in_pulsar(name: str) -> Any:
        return orders.admin.get(f"topic/{orders.namespace}/orders/{name}")

    orders.set_retention(minutes=60, size_mib=500)
    longer = orders.preview("orders", retention="2 hours")
    assert (longer["oldText"], longer["harmful"]) == ("1 hour (from the namespace)", False)
    assert orders.preview("orders", retention="10 minutes")["harmful"]

    orders.apply("orders", retention="2 hours")
    orders.change("POST", f"{orders.mirror}/quota", {"messageTtlSeconds": 600})
    assert in_pulsar("retention") == {"retentionTimeInMinutes": 120, "retentionSizeInMB": 500}
    assert in_pulsar("messageTTL") == 600
    assert outcomes("topic.retention") == outcomes("topic.quota") == ["requested", "done"]

    removal = orders.preview("orders", retention=None)
    assert (removal["newText"], removal["harmful"]) == ("1 hour (from the namespace)", True)
    orders.change("DELETE", f"{orders.mirror}/retentionPolicy")
    orders.change("DELETE", f"{orders.mirror}/quota")
    assert (in_pulsar("retention"), in_pulsar("messageTTL")) == (None, None)

    orders.change(
        "POST", CHANGES, {"changes": rest.json(f"{orders.mirror}/changes")["changes"][1]["restore"]}
    )
    assert orders.show_own() == [(7_200, "topic"), (-1, "default")]


@pytest.mark.nightly
def test_removal_announces_a_global_value_and_an_inherited_size_limit(orders: Orders) -> None:
    orders.set_retention(minutes=-1, size_mib=500)
    orders.set_own(minutes=5, ttl_seconds=600, is_global=True)
    orders.apply("orders", retention="1 hour")

    effects = describe_effects(orders.preview("orders", retention=None))
    assert "global value (5 minutes)" in effects
    assert "500 MiB" in effects

    orders.apply("orders", retention=None)
    assert orders.show_own() == [(-1, "namespace"), (600, "topic")]


@pytest.mark.nightly
def test_namespaces_preview_names_the_topics_that_do_not_follow(
    orders: Orders, monkeypatch: pytest.MonkeyPatch
) -> None:
    orders.change("PUT", f"{orders.mirror}2")
    orders.set_own(minutes=5, ttl_seconds=600, is_global=True)

    outcome = orders.preview(retention="1 day")
    (effect,) = outcome["effects"]
    assert (outcome["oldText"], outcome["harmful"]) == ("0 seconds (the brokers' default)", False)
    assert effect["topic"].endswith("/orders")
    assert "keeps its own value (5 minutes)" in effect["description"]

    monkeypatch.setattr("scalable.services.attached.policies.MAX_SURVEYED_TOPICS", 1)
    assert "Only 1 were checked" in describe_effects(orders.preview(retention="1 day"))


@pytest.mark.nightly
def test_topic_is_shown_if_pulsar_does_not_report_its_policies(
    rest: Rest, orders: Orders, monkeypatch: pytest.MonkeyPatch
) -> None:
    def request(admin: PulsarAdmin, method: str, path: str, **options: Any) -> Any:
        # Pulsar 5.0.1 answers as for any unknown path.
        return REQUEST(admin, method, f"unknown/{path}" if path.startswith("topic/") else path, **options)

    monkeypatch.setattr(PulsarAdmin, "request", request)
    shown = rest.json(f"{orders.mirror}/settings")
    names = {setting["name"] for setting in shown["settings"]}
    assert ("deletionProtection" in names, "retention" in names) == (True, False)
    assert "older than 5.0.2" in shown["pulsarError"]
    assert "pulsarError" not in rest.json(f"{orders.policies}/settings")


def test_topics_admin_cannot_override_the_namespaces_policies(orders: Orders) -> None:
    orders.set_own(minutes=5, ttl_seconds=600)
    orders.change("POST", f"{orders.mirror}/permissions/ada", ["admin"])
    changes = [
        ("POST", f"{orders.mirror}/retentionPolicy", {"retentionSeconds": 0}),
        ("DELETE", f"{orders.mirror}/retentionPolicy", None),
        ("POST", f"{orders.mirror}/quota", {"messageTtlSeconds": 1}),
        ("DELETE", f"{orders.mirror}/quota", None),
        ("POST", CHANGES, orders.list_changes("orders", messageTtl="1 s")),
    ]

    for method, path, body in changes:
        refusal = Rest("ada").call(method, path, body).json()
        assert refusal["reason"] == "Role ada lacks the namespace admin permission.", path
    assert orders.show_own() == [(300, "topic"), (600, "topic")]


def test_policies_of_a_recreated_topic_are_neither_shown_nor_changed(rest: Rest, orders: Orders) -> None:
    orders.in_pulsar("DELETE")
    orders.in_pulsar("PUT")

    assert "deleted" in rest.json(f"{orders.mirror}/settings")["pulsarError"]
    assert rest.error("POST", f"{orders.mirror}/quota", {"messageTtlSeconds": 1})[1] == "topic_deleted"


@pytest.mark.nightly
def test_tenant_admin_learns_the_default_retention_and_ttl_from_a_topic(
    rest: Rest, orders: Orders, monkeypatch: pytest.MonkeyPatch
) -> None:
    replace_configuration(monkeypatch, None)
    orders.set_own(minutes=5, ttl_seconds=600)

    settings = rest.json(f"{orders.policies}/settings")["settings"][:4]
    assert [setting["value"] for setting in settings] == [0, -1, None, None]
    assert orders.preview("orders", retention=None)["newText"] == "0 seconds (the brokers' default)"

    orders.set_own(minutes=7, ttl_seconds=700, is_global=True)
    assert orders.preview("orders", retention=None)["newText"] == "the brokers' default"


@pytest.mark.nightly
@pytest.mark.parametrize(
    "action", ["producer_request_hold", "producer_exception", "consumer_backlog_eviction"]
)
def test_size_of_a_quota_keeps_the_brokers_action(
    orders: Orders, monkeypatch: pytest.MonkeyPatch, action: str
) -> None:
    replace_configuration(monkeypatch, {"backlogQuotaDefaultRetentionPolicy": action})

    assert "Action at a limit" not in describe_effects(orders.preview(backlogQuota=1_000_000))
    orders.apply(backlogQuota=1_000_000)
    assert orders.read_quota() == (1_000_000, action)


@pytest.mark.nightly
def test_size_of_a_quota_announces_any_change_of_its_action(
    rest: Rest, orders: Orders, monkeypatch: pytest.MonkeyPatch
) -> None:
    replace_configuration(monkeypatch, None)
    assert "(producer_request_hold)" in describe_effects(orders.preview(backlogQuota=1_000_000))
    orders.apply(backlogQuota=1_000_000)
    assert orders.read_quota() == (1_000_000, "producer_request_hold")

    monkeypatch.undo()
    evicting = {"backlogQuotaDefaultRetentionPolicy": "consumer_backlog_eviction"}
    replace_configuration(monkeypatch, evicting | {"backlogQuotaDefaultLimitGB": "1.0"})
    removal = orders.preview(backlogQuota=None)
    assert (removal["newText"], removal["harmful"]) == ("1 GiB (the brokers' default)", True)
    assert "Drop oldest" in describe_effects(removal)
    assert rest.error("POST", CHANGES, orders.list_changes(quotaAction=None)) == (400, "invalid_parameter")


@pytest.mark.nightly
def test_size_and_action_of_a_quota_change_in_one_request(
    orders: Orders, monkeypatch: pytest.MonkeyPatch
) -> None:
    replace_configuration(monkeypatch, {"backlogQuotaDefaultRetentionPolicy": "consumer_backlog_eviction"})

    orders.apply(backlogQuota=1_000_000, quotaAction="reject")
    assert orders.read_quota() == (1_000_000, "producer_exception")
    assert outcomes("namespace.quota") == ["requested", "done"]


@pytest.mark.nightly
def test_own_settings_are_shown_while_pulsar_is_down(
    rest: Rest, orders: Orders, monkeypatch: pytest.MonkeyPatch
) -> None:
    def request(*arguments: Any, **options: Any) -> None:
        raise PulsarUnavailable(problem="timed out")

    monkeypatch.setattr(PulsarAdmin, "request", request)
    shown = rest.json(f"{orders.policies}/settings")
    names = {setting["name"] for setting in shown["settings"]}
    assert ("deletionProtection" in names, "retention" in names) == (True, False)
    assert "timed out" in shown["pulsarError"]
    assert rest.error("POST", f"{orders.billing}/skip-all") == (503, "pulsar_unavailable")


def test_value_must_fit_the_schema_and_a_namespace_can_refuse_it(rest: Rest, orders: Orders) -> None:
    record = {"type": "record", "name": "Order", "fields": [{"name": "number", "type": "int"}]}
    schema = {"type": "AVRO", "schema": json.dumps(record), "properties": {}}
    orders.admin.request("POST", f"schemas/{orders.namespace}/orders/schema", json=schema)

    path = f"{orders.mirror}/messages"
    assert rest.error("POST", path, {"value": {"number": "one"}})[1] == "value_unencodable"
    orders.change("POST", path, {"value": {"number": 1}})

    orders.admin.request("POST", f"namespaces/{orders.namespace}/schemaValidationEnforced", json=True)
    orders.admin.request("PUT", f"namespaces/{orders.namespace}/unload")
    assert orders.backlogs() == {"billing": 1}
    assert rest.error("POST", path, {"value": {"number": 2}}) == (412, "pulsar_refused")
