"""Export, plan and apply a namespace's configuration."""

from itertools import count
from typing import Any

import jsonschema_rs
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from scalable.cli import yaml_files
from scalable.domain.access import Permission, Scope
from scalable.domain.configuration.documents.schema import SCHEMA
from scalable.domain.configuration.settings import STORAGE_BACKEND, Setting, SettingLevel, list_settings
from scalable.domain.configuration.values import Choice, MessageParts, Names, Quantity
from scalable.domain.names import TopicName
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.metadata.access import put_grant
from scalable.metadata.configuration import documents
from scalable.models import ReplicationSource, Subscription, Topic
from scalable.services.subscriptions.lifecycle import create_subscription
from tests.support.rest.client import NAMESPACE as TOPICS
from tests.support.rest.client import Rest, snapshot_rows

NAMESPACES = "/admin/v2/namespaces"
DEFAULT = "public/default"
CONFIG = f"{NAMESPACES}/{DEFAULT}/config"
NUMBERS = count()

Json = dict[str, Any]


@pytest.fixture(autouse=True)
def default_retention(settings: Any) -> None:
    """With the tests' retention of 0, a dead-letter topic would get none of its own."""
    settings.SCALABLE_RETENTION_SECONDS = 86_400


def call(rest: Rest, method: str, path: str, body: object = None) -> Any:
    response = rest.call(method, path, body)
    assert response.status_code < 300, response.content
    return response.json() if response.content else None


def document(**sections: Any) -> Json:
    return {"version": 1, "namespace": DEFAULT, **sections}


def export(rest: Rest, namespace: str = DEFAULT) -> Any:
    return rest.json(f"{NAMESPACES}/{namespace}/config?grants=true")


def plan(rest: Rest, body: Json) -> Any:
    return call(rest, "POST", f"{CONFIG}?preview=true", body)


def apply(rest: Rest, body: Json, namespace: str = DEFAULT, query: str = "") -> Json:
    """Return the names in each kind of warning."""
    report = call(rest, "POST", f"{NAMESPACES}/{namespace}/config?{query}", body)
    assert report["complete"], report["error"]
    return {warning["kind"]: warning["names"] for warning in report["warnings"]}


def make_namespace(rest: Rest) -> str:
    name = f"public/n{next(NUMBERS)}"
    call(rest, "PUT", f"{NAMESPACES}/{name}")
    return name


# The round trip


def values_of(setting: Setting) -> st.SearchStrategy[Any]:
    kind = setting.type
    if setting is STORAGE_BACKEND:  # The other backend needs a Pulsar cluster.
        return st.just("postgres")
    if isinstance(kind, Choice):
        return st.sampled_from(list(kind.labels))
    if isinstance(kind, MessageParts):
        return st.just(["none"]) | st.sets(st.sampled_from(["key", "value.a\\,b"]), min_size=1).map(sorted)
    if isinstance(kind, Names):
        return st.sets(st.sampled_from(["*", "no", "billing"]), min_size=1).map(sorted)
    if not isinstance(kind, Quantity):
        return st.booleans()

    amounts = st.integers(kind.minimum, kind.maximum) if kind.is_whole else st.floats(0, kind.maximum)
    return amounts | st.sampled_from([*kind.units.sizes.values(), -1 if kind.unlimited else kind.minimum])


def sections_of(level: SettingLevel, *, is_full: bool) -> st.SearchStrategy[Json]:
    readable = {setting.name: values_of(setting).map(setting.format) for setting in list_settings(level)}
    return st.fixed_dictionaries(readable) if is_full else st.fixed_dictionaries({}, optional=readable)


@st.composite
def draw_document(draw: st.DrawFn, *, is_full: bool) -> Json:
    schedule = {"cron": "0 8 * * *", "durationSeconds": 60, "minSegments": 2}
    policies = st.sampled_from([{}, {"enabled": False, "splitTargetShare": 0.3}, {"schedules": [schedule]}])
    texts = st.text(st.characters(codec="utf-8", min_codepoint=1), min_size=1, max_size=5)

    def draw_scope(level: SettingLevel) -> Json:
        return {
            "settings": draw(sections_of(level, is_full=is_full)),
            "autoScalePolicy": draw(policies),
            "grants": draw(st.sampled_from([{}, {"app": ["consume", "produce"]}])),
        }

    topic = {
        **draw_scope("topic"),
        "properties": draw(st.dictionaries(texts, texts, max_size=2)),
        "subscriptions": {
            "a/b": {"type": "STREAM", **draw(sections_of("subscription", is_full=True))},
            "group": {"type": "CHECKPOINT", "holdsPruning": False, "replicated": False},
        },
    }
    return document(**draw_scope("namespace"), topics={"1.10": topic})


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("is_full", [True, False], ids=["every setting", "some settings"])
@settings(max_examples=3, deadline=None, suppress_health_check=list(HealthCheck))
@given(data=st.data())
def test_export_applies_to_an_empty_namespace(rest: Rest, is_full: bool, data: st.DataObject) -> None:
    written = data.draw(draw_document(is_full=is_full))
    first, second = make_namespace(rest), make_namespace(rest)
    options = "copyAccess=true&copyProperties=true&allowDisruption=true"

    apply(rest, written, first, options)
    exported = export(rest, first)
    text = yaml_files.dump(exported)
    apply(rest, yaml_files.load(text), second, options)

    assert exported == {**written, "namespace": first}
    assert yaml_files.dump({**export(rest, second), "namespace": first}) == text
    assert call(rest, "POST", f"{NAMESPACES}/{first}/config?preview=true", exported)["changes"] == []
    jsonschema_rs.validate(SCHEMA, exported)


# Omissions


def test_omitted_setting_inherits_and_everything_else_stays(rest: Rest) -> None:
    subscriptions = {"billing": {"roles": ["app"], "replicated": True}, "audit": None}
    orders = {"settings": {"retention": "2 d", "lagThreshold": "off"}, "subscriptions": subscriptions}
    apply(rest, document(settings={"retention": "3 d"}, topics={"orders": orders, "carts": None}))
    expected = export(rest)
    del expected["topics"]["orders"]["settings"]["retention"]

    less = document(
        topics={"orders": {"settings": {"lagThreshold": "off"}, "subscriptions": {"billing": {}}}}
    )
    planned = plan(rest, less)
    apply(rest, less)

    assert (planned["omittedTopics"], planned["omittedSubscriptions"]) == (["carts"], ["orders/audit"])
    assert export(rest) == expected


def test_plan_lists_the_grants_that_its_file_does_not_manage(rest: Rest) -> None:
    apply(rest, document(topics={"orders": {"subscriptions": {"s": {"type": "QUEUE"}}}, "carts": None}))
    call(rest, "PUT", f"{TOPICS}/orders/subscriptions/s/deadLetterTopic")
    for topic in ("orders", "carts", "orders-s-DLQ", "planned"):
        call(rest, "POST", f"{TOPICS}/{topic}/permissions/stranger", ["admin"])
    call(rest, "POST", f"{NAMESPACES}/{DEFAULT}/permissions/east", ["consume", "replicate"])

    def list_omitted(body: Json) -> list[str]:
        return [grant["scope"].removeprefix(DEFAULT) for grant in plan(rest, body)["omittedGrants"]]

    everywhere = ["", "/carts", "/orders", "/orders-s-DLQ", "/planned"]
    assert list_omitted(rest.json(CONFIG)) == everywhere
    assert list_omitted({**export(rest), "namespace": "public/production"}) == everywhere
    assert list_omitted(document(grants={}, topics={"orders": {"grants": {}}, "carts": None})) == [
        "/carts",
        "/orders-s-DLQ",
        "/planned",
    ]
    assert list_omitted(export(rest)) == ["/planned"]

    planned = plan(rest, document())
    assert planned["omittedGrants"][0] == {"role": "east", "scope": DEFAULT, "actions": ["consume"]}
    assert [(warning["kind"], warning["names"]) for warning in planned["warnings"]] == [
        ("keeps_replicate", ["east"])
    ]


def test_plan_lists_the_values_that_its_file_does_not_manage(rest: Rest) -> None:
    subscriptions = {"billing": {"roles": ["stranger"], "exclusive": False}}
    orders = {"settings": {"retention": "2 d"}, "properties": {"a": "b"}, "subscriptions": subscriptions}
    apply(rest, document(autoScalePolicy={"enabled": False}, topics={"orders": orders, "shared-DLQ": None}))

    bare = document(topics={"orders": {"subscriptions": {"billing": None}}, "shared-DLQ": None})
    assert plan(rest, bare)["omittedFields"] == [
        ".autoScalePolicy",
        ".topics.orders.settings.retention",
        ".topics.orders.properties",
        ".topics.orders.subscriptions.billing.roles",
    ]
    assert plan(rest, export(rest))["omittedFields"] == []


def test_state_is_never_a_difference(rest: Rest) -> None:
    apply(rest, document(topics={"orders": {"subscriptions": {"billing": {"type": "QUEUE"}}}}))
    before = export(rest)

    window = {"startsAt": "2099-01-01T08:00", "durationSeconds": 60, "minSegments": 2}
    call(rest, "POST", f"{TOPICS}/orders/autoScalePolicy", {"oneTimeSchedules": [window]})
    call(rest, "PUT", f"{TOPICS}/orders/properties", {"pulsar.partitions": "3"})
    call(rest, "PUT", f"{TOPICS}/orders/subscriptions/billing/deadLetterTopic")
    call(rest, "POST", f"{NAMESPACES}/{DEFAULT}/permissions/east", ["replicate"])
    for name in ("dlq-redrive-all", "job"):
        create_subscription(name=TopicName.resolve("orders"), subscription=name, kind=SubscriptionType.QUEUE)
    Subscription.objects.filter(name="job").update(job_engine="spark")

    planned = plan(rest, before)
    assert export(rest) == before
    assert planned["changes"] == planned["omittedTopics"] == planned["omittedSubscriptions"] == []
    assert planned["omittedGrants"] == planned["omittedFields"] == []

    apply(
        rest, document(topics={"orders": {"properties": {"a": "b"}, "autoScalePolicy": {"enabled": False}}})
    )
    stored = Topic.objects.values("properties", "auto_scale_policy").get(name="orders")
    assert stored["properties"] == {"a": "b", "pulsar.partitions": "3"}
    assert stored["auto_scale_policy"] == {"enabled": False, "oneTimeSchedules": [window]}


def test_workers_topic_keeps_its_retention_and_grant_and_is_not_copied(rest: Rest) -> None:
    name = "orders-billing-DLQ"
    apply(rest, document(topics={"orders": {"subscriptions": {"billing": {"type": "QUEUE"}}}}))
    call(rest, "PUT", f"{TOPICS}/orders/subscriptions/billing/deadLetterTopic")
    assert plan(rest, document(topics={name: {"settings": {}, "properties": {}, "grants": {}}}))["complete"]

    apply(rest, document(topics={name: {"settings": {"retention": "30 days"}}}))
    staging = make_namespace(rest)

    assert apply(rest, export(rest), staging)["left_to_worker"] == [name]
    assert list(export(rest, staging)["topics"]) == ["orders"]


def test_new_dead_letter_topic_can_inherit_its_retention(rest: Rest) -> None:
    call(rest, "PUT", f"{TOPICS}/shared-DLQ")
    call(rest, "DELETE", f"{TOPICS}/shared-DLQ/retentionPolicy")
    staging = make_namespace(rest)

    apply(rest, export(rest), staging)

    assert export(rest, staging)["topics"]["shared-DLQ"]["settings"] == {"retention": None}


# Other namespaces and installations


def test_access_goes_to_another_namespace_only_on_request(rest: Rest) -> None:
    topics = {"orders": {"grants": {"app": ["consume"]}, "subscriptions": {"billing": {"roles": ["app"]}}}}
    production = document(grants={"app": ["produce"]}, topics=topics)
    staging = make_namespace(rest)

    warnings = apply(rest, production, staging)
    assert warnings == {"access_not_copied": [DEFAULT], "left_to_consumer": ["orders/billing"]}
    assert "app" not in str(export(rest, staging))

    assert apply(rest, production, staging, "copyAccess=true") == {}
    assert str(export(rest, staging)).count("app") == 3


def test_properties_go_to_another_namespace_only_on_request(rest: Rest) -> None:
    production = document(topics={name: {"properties": {"env": "prod"}} for name in ("carts", "orders")})
    staging = make_namespace(rest)
    own = {**document(topics={"orders": {"properties": {"env": "staging"}}}), "namespace": staging}
    apply(rest, own, staging)

    def environments() -> list[str | None]:
        return [topic["properties"].get("env") for topic in export(rest, staging)["topics"].values()]

    assert apply(rest, production, staging) == {"properties_not_copied": ["carts", "orders"]}
    assert environments() == [None, "staging"]

    assert apply(rest, production, staging, "copyProperties=true") == {}
    assert environments() == ["prod", "prod"]


def test_copy_keeps_the_applications_of_staging_working(rest: Rest) -> None:
    subscriptions = {
        "running": {"type": "QUEUE", "roles": ["production"]},
        "owned": {"type": "QUEUE", "roles": ["production"]},
        "unowned": {"type": "QUEUE"},
    }
    dead_letters = {"grants": {"production": ["produce"]}}
    production = document(
        grants={},
        topics={"orders": {"grants": {}, "subscriptions": subscriptions}, "orders-owned-DLQ": dead_letters},
    )
    staging, app = make_namespace(rest), Rest("app")
    orders = f"/admin/v2/scalable/{staging}/orders"
    call(rest, "PUT", orders)
    call(rest, "POST", f"{orders}/permissions/app", ["produce", "consume"])
    call(app, "PUT", f"{orders}/subscriptions/running?type=QUEUE")

    apply(rest, production, staging)

    for name in subscriptions:
        if name != "running":
            call(app, "PUT", f"{orders}/subscriptions/{name}?type=QUEUE")
        call(app, "PUT", f"{orders}/subscriptions/{name}/deadLetterTopic")
        call(app, "POST", f"{orders}-{name}-DLQ/messages", {"value": "failed"})


@pytest.mark.parametrize("is_replica", [True, False])
def test_standby_leaves_replicated_subscriptions_to_replication(rest: Rest, is_replica: bool) -> None:
    apply(rest, document(topics={"orders": {"subscriptions": {"local": {}}}}))
    topic = Topic.objects.get(name="orders")
    ReplicationSource.objects.create(topic=topic, lineage_id="east", has_created_topic=is_replica)
    replicated = {"replicated": True, "roles": ["app"]}
    primary = document(topics={"orders": {"subscriptions": {"billing": replicated, "local": replicated}}})
    stored = topic.subscriptions.values_list("name", "replicated", "roles")

    warnings = apply(rest, primary, query="" if is_replica else "standby=true")
    assert warnings == {"left_to_replication": ["orders/billing", "orders/local"]}
    assert list(stored) == [("local", False, ["app"])]

    apply(rest, primary, query="standby=false" if is_replica else "")
    assert stored.filter(replicated=True).count() == 2


def test_other_type_is_reported_and_kept(rest: Rest) -> None:
    apply(rest, document(topics={"orders": {"subscriptions": {"billing": {"type": "QUEUE"}}}}))
    other = document(topics={"orders": {"subscriptions": {"billing": {"type": "STREAM", "exclusive": True}}}})
    assert apply(rest, other) == {"other_type": ["orders/billing"]}


def test_switch_can_be_written_as_a_plan_shows_it(rest: Rest) -> None:
    body = document(settings={"deletionProtection": "on", "deduplication": "off"})
    assert jsonschema_rs.is_valid(SCHEMA, body)

    apply(rest, body)

    assert export(rest)["settings"] == {"deletionProtection": True, "deduplication": False}


# Refusals


def test_document_grants_nothing_beyond_the_role(rest: Rest) -> None:
    apply(
        rest, document(settings={"totalStorageQuota": "1 GB"}, grants={"team": ["admin"], "app": ["lookup"]})
    )
    team, app = Rest("team"), Rest("app")

    assert apply(team, document(settings={})) == {"needs_superuser": ["totalStorageQuota"]}
    refusal = team.call("POST", CONFIG, document(settings={"totalStorageQuota": "2 GB"})).json()
    assert (refusal["code"], refusal["fields"]["path"]) == ("forbidden", ".settings.totalStorageQuota")

    assert app.json(CONFIG) == document(settings={"totalStorageQuota": "1 GB"}, autoScalePolicy={}, topics={})
    assert app.error("GET", f"{CONFIG}?grants=true") == (403, "forbidden")

    assert apply(team, document(grants={}), query="allowDisruption=true") == {"revokes_admin": ["team"]}
    assert export(rest)["grants"] == {}


def test_file_that_would_lock_its_caller_out_is_harmful(rest: Rest) -> None:
    apply(rest, document(grants={"ci": ["admin"]}, topics={"orders": {"grants": {"ci": ["admin"]}}}))
    job = Rest("ci")

    assert job.call("POST", CONFIG, document(grants={"app": ["produce"]})).json()["code"] == "change_harmful"
    # The namespace's grant still covers the topic.
    assert not plan(job, document(topics={"orders": {"grants": {}}}))["harmful"]


@pytest.mark.parametrize("role", ["*", "team.*"])
def test_only_an_existing_grant_can_have_a_wildcard(rest: Rest, role: str) -> None:
    grants = {role: ["produce"]}
    for body in (document(grants=grants), document(topics={"orders": {"grants": grants}})):
        refusal = rest.call("POST", f"{CONFIG}?preview=true", body).json()
        assert refusal["code"] == "invalid_name"
        assert refusal["fields"]["path"].endswith(f'.grants."{role}"')

    assert rest.call("POST", f"{NAMESPACES}/{DEFAULT}/permissions/{role}", ["produce"]).status_code == 400

    put_grant(Scope("public", "default"), role, [Permission.PRODUCE])
    assert export(rest)["grants"] == grants
    assert apply(rest, export(rest)) == {"wildcard_role": [role]}
    apply(rest, document(grants={role: ["lookup"]}))
    apply(rest, document(grants={}))
    assert export(rest)["grants"] == {}


@pytest.mark.parametrize(
    ("entry", "advice"),
    [({"partitions": 3}, "minSegments"), ({"settings": {"retention.bytes": 1}}, "storageQuota")],
)
def test_field_of_kafka_is_explained(rest: Rest, entry: Json, advice: str) -> None:
    assert advice in rest.call("POST", CONFIG, document(topics={"orders": entry})).json()["reason"]


def test_bad_document_names_the_field_and_changes_nothing(rest: Rest) -> None:
    malformed: Json = {
        "settings": None,
        "settings.messageTtl": "6M",
        "settings.retention": 14,
        "settings.retension": "1 day",
        "settings.deduplication": True,
        "properties.tier": 1,
        "autoScalePolicy.maxSegments": "many",
        "autoScalePolicy.oneTimeSchedules": [],
        "grants.app": ["write"],
        "createdByWorker": "yes",
        "subscriptions.s.type": ["QUEUE"],
        "subscriptions.s.roles": "app",
    }
    inconsistent: Json = {
        "autoScalePolicy": {"autoScalePolicy": {"minSegments": 100}},
        "subscriptions.s.exclusive": {"subscriptions": {"s": {"type": "QUEUE", "exclusive": True}}},
        "subscriptions.s.replicated": {"subscriptions": {"s": {"type": "CHECKPOINT", "replicated": True}}},
        'subscriptions."dlq-redrive-all"': {"subscriptions": {"dlq-redrive-all": {}}},
    }
    before = snapshot_rows()

    def find_mistake(body: Json) -> Any:
        refusal = rest.call("POST", CONFIG, body).json()
        assert refusal.get("code") == "invalid_document", refusal
        return refusal["fields"]["path"]

    for path, entry in (malformed | inconsistent).items():
        for key in reversed(path.split(".") if path in malformed else []):
            entry = {key: entry}
        body = document(topics={"a": None, "b.v1": entry})
        assert find_mistake(body) == f'.topics."b.v1".{path}'
        assert jsonschema_rs.is_valid(SCHEMA, body) == (path in inconsistent)

    assert find_mistake(document(version=2, future={})) == ".version"
    assert find_mistake(document(namespace=None)) == ".namespace"
    assert find_mistake(document(topics={"a/b": None})) == '.topics."a/b"'
    assert snapshot_rows() == before


@pytest.mark.parametrize(
    ("limit", "size"), [("TOPICS", 1), ("SUBSCRIPTIONS", 1), ("PROPERTY_CHARACTERS", 15)]
)
def test_large_namespace_is_exported_in_parts(
    rest: Rest, monkeypatch: pytest.MonkeyPatch, limit: str, size: int
) -> None:
    entry = {"properties": {"k": "v"}, "subscriptions": {"s": None}}
    apply(rest, document(topics={"a": entry, "b": entry}))
    monkeypatch.setattr(documents, f"MAX_{limit}", size)

    assert rest.error("GET", CONFIG) == (412, "document_too_large")
    assert rest.error("GET", f"{CONFIG}?topic=c") == (404, "topic_not_found")
    assert plan(rest, rest.json(f"{CONFIG}?topic=a"))["omittedTopics"] == ["b"]
