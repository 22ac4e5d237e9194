"""Preview and apply lists of changes."""

from contextlib import suppress
from dataclasses import replace
from typing import Any

import pytest
from django.db import transaction

from scalable.domain.access import Subject
from scalable.domain.configuration.changes import Change
from scalable.domain.configuration.settings import (
    GRANT,
    NEW_SUBSCRIPTION,
    NEW_TOPIC,
    RETENTION,
    ROLES,
    Setting,
    list_settings,
)
from scalable.domain.configuration.values import Choice, MessageParts, Quantity
from scalable.services import retention
from scalable.services.configuration import changes as service
from scalable.services.configuration import setters
from scalable.services.subscriptions.lifecycle import list_subscriptions
from scalable.services.topics.lifecycle import delete_topic
from tests.support.growth import assert_flat
from tests.support.locks import race
from tests.support.rest.changes import CHANGES, apply, change, preview, statuses
from tests.support.rest.client import NAMESPACE, Rest, snapshot_rows
from tests.support.services.aged_topics import acknowledge, subscribe
from tests.support.services.quotas import send, sweep
from tests.support.topology import make_topic, read_all

pytestmark = pytest.mark.usefixtures("db")

ORDERS = f"{NAMESPACE}/orders"
DEFAULT = "/admin/v2/namespaces/public/default"


def own_values(path: str) -> dict[str, Any]:
    rows = Rest().json(f"{path}/settings")["settings"]
    return {row["name"]: row["own"] for row in rows if row["own"] is not None}


def sample(setting: Setting) -> object:
    if isinstance(setting.type, MessageParts):
        return ["key", "value.id"]
    if isinstance(setting.type, Choice):
        return next(iter(setting.type.labels))
    return setting.type.maximum if isinstance(setting.type, Quantity) else True


@pytest.mark.core
@pytest.mark.parametrize(("topic", "path"), [("orders", ORDERS), ("", DEFAULT)])
def test_every_declared_setting_can_be_set_and_removed(topic: str, path: str) -> None:
    make_topic("orders")
    values = {setting.name: sample(setting) for setting in list_settings("topic" if topic else "namespace")}

    apply(*(change(topic, name, value) for name, value in values.items()))
    assert own_values(path) == values

    apply(*(change(topic, name, None, old=value) for name, value in values.items()))
    assert own_values(path) == {}


def test_preview_gives_the_values_in_words_and_changes_nothing() -> None:
    make_topic("orders")
    apply(change("orders", "retention", "forever"))
    before = snapshot_rows()

    report = preview(change("orders", "retention", None), change("", "retention", "2w"))
    assert [(outcome["oldText"], outcome["newText"]) for outcome in report["changes"]] == [
        ("forever", "14 days (from the namespace)"),
        ("0 seconds (default)", "14 days"),
    ]
    assert snapshot_rows() == before


def test_list_creates_and_configures_in_any_order_and_can_be_repeated(rest: Rest, settings: Any) -> None:
    settings.SCALABLE_RETENTION_SECONDS = 60  # A dead-letter topic then starts with a retention of its own.
    report = preview(
        change("orders", "grant", ["produce", "consume"], role="shop"),
        change("orders", "roles", ["b", "a"], subscription="s"),
        change("orders", "exclusive", True, subscription="s"),
        change("orders", "replicated", True, subscription="s"),
        change("orders", "subscription", {"roles": ["c"]}, subscription="s"),
        change("orders", "autoScalePolicy", {"minSegments": 100}),
        change("orders", "properties", {"team": "a"}),
        change("orders", "topic", {"properties": {"pulsar.partitions": "2"}}),
        change("orders-s-DLQ", "retention", "30 days", old=None),
        change("orders-s-DLQ", "topic", {}),
        change("", "autoScalePolicy", {"maxSegments": 100}),
    )
    previewed = [outcome["change"] for outcome in report["changes"]]

    assert set(statuses(apply(*previewed))) == {"applied"}
    assert set(statuses(apply(*previewed))) == {"unchanged"}
    assert rest.json(f"{ORDERS}/properties") == {"team": "a", "pulsar.partitions": "2"}
    (created,) = rest.json(f"{ORDERS}/subscriptions")["subscriptions"]
    assert (created["roles"], created["exclusive"], created["replicated"]) == (["a", "b"], True, True)


REFUSED = [
    (change("orders", "messageTtl", "6M"), "invalid_parameter"),
    (change("orders", "sessionGrace", 6), "invalid_parameter"),  # It is listed twice.
    (change("orders", "deduplication", True), "invalid_parameter"),
    (change("orders", "grant", ["lookup"]), "invalid_parameter"),
    (change("orders", "properties", {"a": "\0"}), "invalid_parameter"),
    (change("orders", "topic", None), "invalid_parameter"),
    (change("orders", "colour", 1), "unknown_field"),
    (change("orders", "autoScalePolicy", {"minSegments": 9, "maxSegments": 2}), "policy_invalid"),
    (change("orders", "autoScalePolicy", {"maxSegments": 60_000}), "limit_exceeded"),
    (change("orders", "storageBackend", "pulsar"), "pulsar_not_configured"),
    (change("orders", "subscription", {"type": "QUEUE"}, subscription="s"), "subscription_type_mismatch"),
    (change("orders", "roles", ["a"], subscription="missing"), "subscription_not_found"),
    (change("missing", "retention", 5), "topic_not_found"),
    (change("orders", "retention", 5, old=7), "change_conflict"),
    (change("orders", "grant", ["replicate"], role="owner"), "forbidden"),
    (change("", "totalStorageQuota", -1), "forbidden"),
    (change("", "retention", 5, target="other/missing"), "forbidden"),
]


@pytest.mark.core
def test_list_with_one_bad_change_changes_nothing() -> None:
    subscribe(make_topic("orders"))
    apply(change("", "grant", ["admin"], role="owner"))
    before = snapshot_rows()

    for bad, code in REFUSED:
        body = {"changes": [change("orders", "sessionGrace", 500), bad]}
        error = Rest("owner").call("POST", CHANGES, body).json()
        assert (error.get("code"), error["fields"]["changeIndex"]) == (code, 1), bad
    assert snapshot_rows() == before


def test_consumer_changes_only_its_own_subscriptions() -> None:
    subscribe(make_topic("orders"), "theirs")
    apply(change("orders", "grant", ["consume"], role="app"))
    assert apply(change("orders", "subscription", {}, subscription="mine"), role="app")["complete"]

    for refused, code in [
        (change("orders", "roles", ["app"], subscription="theirs"), "subscription_forbidden"),
        (change("orders", "roles", ["other"], subscription="mine"), "invalid_parameter"),
        (change("orders", "messageTtl", 1), "forbidden"),
        (change("orders", "grant", None, role="other"), "forbidden"),
    ]:
        assert Rest("app").error("POST", f"{CHANGES}?preview=true", {"changes": [refused]})[1] == code


def test_system_and_attached_tenants_stay_closed(rest: Rest) -> None:
    for target, code in [
        ("system/load/samples", "forbidden"),
        ("pulsar.east.acme/shop", "not_allowed_by_cluster"),
    ]:
        assert (
            rest.error("POST", CHANGES, {"changes": [change("", "retention", 1, target=target)]})[1] == code
        )


def test_recreated_topic_is_a_conflict(rest: Rest) -> None:
    make_topic("orders")
    (outcome,) = preview(change("orders", "messageTtl", 1))["changes"]
    rest.call("DELETE", ORDERS)
    make_topic("orders")
    assert rest.error("POST", CHANGES, {"changes": [outcome["change"]]}) == (409, "change_conflict")


def test_concurrent_edit_conflicts_under_the_lock(transactional_db: None) -> None:
    topic = make_topic("orders")
    subscribe(topic)
    admin = Subject("admin", superuser=True)

    def check(setting: Setting, first: object, second: object, **member: Any) -> None:
        report = race(
            lambda: setters.write(Change(topic.name, setting, first, **member), admin),
            lambda: service.apply(
                changes=[Change(topic.name, setting, second, old=None, **member)],
                subject=admin,
                allow_disruption=True,
            ),
        )
        assert isinstance(report, service.Report)
        assert report.outcomes[0].status == "conflict"

    check(RETENTION, 90, 20)
    check(ROLES, ["a"], ["b"], subscription="s")
    check(GRANT, ["consume"], ["lookup"], role="app")
    assert own_values(ORDERS) == {"retention": 90}


@pytest.mark.parametrize(
    ("setting", "subscription"), [(NEW_TOPIC, None), (NEW_SUBSCRIPTION, "s")], ids=["topic", "subscription"]
)
@pytest.mark.usefixtures("transactional_db")
def test_concurrent_creation_is_unchanged(setting: Setting, subscription: str | None) -> None:
    orders = make_topic("orders").name
    name = orders if subscription else replace(orders, name="new")
    creation = Change(name, setting, {}, subscription=subscription)
    admin = Subject("admin", superuser=True)

    report = race(
        lambda: setters.write(creation.validated(), admin),
        lambda: service.apply(changes=[creation], subject=admin, allow_disruption=True),
    )
    assert isinstance(report, service.Report)
    assert (report.outcomes[0].status, report.error) == ("unchanged", None)


def test_subscription_is_not_created_on_a_recreated_topic(monkeypatch: pytest.MonkeyPatch) -> None:
    name = make_topic("orders").name

    def recreate_after_the_checks(listed: list[Change], *_: object) -> list[Change]:
        delete_topic(name=name, actor="colleague")
        make_topic("orders")
        return listed

    monkeypatch.setattr(service, "order_safely", recreate_after_the_checks)
    assert statuses(apply(change("orders", "subscription", {}, subscription="s"))) == ["conflict"]
    assert list_subscriptions(name=name) == []


def test_apply_stops_at_a_failure_and_a_second_run_finishes(rest: Rest) -> None:
    assert rest.call("POST", f"{DEFAULT}/limits", {"topics": 1}).status_code == 204
    wanted = [change(name, "topic", {}) for name in "abc"]

    report = apply(*wanted)
    assert statuses(report) == ["applied", "failed", "pending"]
    assert (report["complete"], report["error"]["code"]) == (False, "limit_exceeded")

    rest.call("DELETE", f"{DEFAULT}/limits")
    assert statuses(apply(*wanted)) == ["unchanged", "applied", "applied"]


def test_apply_ends_when_its_time_is_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(service, "SECONDS_PER_CALL", 0)
    report = apply(change("a", "topic", {}), change("b", "topic", {}))
    assert (statuses(report), report["complete"], report["error"]) == (["applied", "pending"], False, None)


class Killed(BaseException):
    """Ends a request in the middle of a transaction."""


# The old state, and a list that would delete the messages if it were applied in its own order.
TRAPS = {
    "new override": ([], [change("", "retention", 0), change("orders", "retention", -1)]),
    "removed override": (
        [change("", "retention", 0), change("orders", "retention", -1)],
        [change("orders", "retention", None), change("", "retention", -1)],
    ),
    "new subscription": (
        [],
        [change("orders", "retention", 0), change("orders", "subscription", {}, subscription="late")],
    ),
    "new action meets old limit": (
        [change("", "storageQuota", 1)],
        [change("orders", "quotaAction", "drop_oldest"), change("", "storageQuota", None)],
    ),
    "new limit meets old action": (
        [change("", "quotaAction", "drop_oldest")],
        [change("orders", "storageQuota", 1), change("", "quotaAction", None)],
    ),
    "new retention meets old limit": (
        [change("", "storageQuota", 1)],
        [change("orders", "retention", "30 days"), change("", "storageQuota", None)],
    ),
    "new subscription meets old limit": (
        [change("", "backlogQuota", 1), change("", "quotaAction", "drop_oldest")],
        [change("orders", "subscription", {}, subscription="late"), change("", "backlogQuota", None)],
    ),
}


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("is_ordered", [True, False], ids=["safe", "control"])
@pytest.mark.parametrize("trap", TRAPS)
def test_killed_apply_deletes_nothing_that_the_final_state_keeps(
    trap: str, is_ordered: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    old, wanted = TRAPS[trap]
    topic = make_topic("orders", segments=1)
    subscribe(topic)
    apply(change("", "retention", -1))
    send(topic, 0, 1, 2)
    acknowledge(topic, 3)
    apply(*old)

    write = setters.write
    written = []

    @transaction.atomic  # A creation would otherwise commit by itself.
    def die_in_second_write(step: Change, subject: Subject) -> None:
        write(step, subject)
        written.append(step)
        if len(written) == 2:
            raise Killed

    monkeypatch.setattr(setters, "write", die_in_second_write)
    if not is_ordered:
        monkeypatch.setattr(service, "order_safely", lambda listed, *_: listed)

    for expected in (["pending", "unchanged"], ["unchanged", "unchanged"]):
        with suppress(Killed):
            apply(*wanted)
        assert sorted(statuses(preview(*wanted))) == expected

        sweep()
        retention.sweep_topic(incarnation=topic.incarnation)
    assert len(read_all(topic)) == (3 if is_ordered else 0)


def test_checking_a_list_takes_no_statement_per_topic() -> None:
    names = [make_topic(f"t{number}", segments=1).name.name for number in range(20)]

    def check(topics: list[str]) -> None:
        preview(*(change(name, "sessionGrace", 5) for name in topics))

    assert_flat([names[:2], names], check, counts=("statements",))
