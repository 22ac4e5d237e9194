"""A topic's administrator sees its changes, and restores earlier values."""

from typing import Any

from django.contrib.auth.models import User

from scalable.db import prepared
from tests.support.growth import assert_not_grown, count_work, find_lowest
from tests.support.rest.changes import CHANGES, apply, change, preview, statuses
from tests.support.rest.client import NAMESPACE, Rest
from tests.support.services.aged_topics import subscribe
from tests.support.topology import make_topic

ORDERS = f"{NAMESPACE}/orders"


def history(role: str = "admin", topic: str = "orders", query: str = "") -> list[Any]:
    return list(Rest(role).json(f"{NAMESPACE}/{topic}/changes{query}")["changes"])


def test_each_kind_of_value_can_be_restored(db: None) -> None:
    subscribe(make_topic("orders"))
    apply(change("", "grant", ["admin"], role="owner"))

    for earlier, later in [
        (change("orders", "retention", 0), -1),
        (change("orders", "messageTtl", None), 60),
        (change("orders", "schemaStrategy", None), "FORWARD"),
        (change("orders", "deletionProtection", False), True),
        (change("orders", "autoScalePolicy", {"maxSegments": 8}), {"minSegments": 2}),
        (change("orders", "properties", None), {"team": "a"}),
        (change("orders", "grant", ["produce"], role="app"), None),
        (change("orders", "roles", ["a"], subscription="s"), ["b"]),
        (change("orders", "lagThreshold", None, subscription="s"), 300),
        (change("", "lagThreshold", 5), 6),
    ]:
        apply(earlier)
        apply({**earlier, "new": later})

        latest = history("owner")[0]
        assert latest["actor"] == "admin"
        assert statuses(apply(*latest["restore"], role="owner")) == ["applied"], earlier
        assert statuses(preview(earlier)) == ["unchanged"], earlier


def test_skips_and_redrives_are_listed_in_words(rest: Rest) -> None:
    for name in ("orders", "orders-s-DLQ"):
        make_topic(name, segments=1)
    origin = {"original-topic": "topic://public/default/orders", "original-subscription": "s"}
    rest.call("POST", f"{ORDERS}-s-DLQ/messages", {"value": "invoice", "properties": origin})

    for method, path in [("PUT", "?type=QUEUE"), ("POST", "/redrive"), ("POST", "/skip"), ("DELETE", "")]:
        assert rest.call(method, f"{ORDERS}/subscriptions/s{path}").status_code < 300

    assert [(entry["text"], entry["subscription"], entry["restore"]) for entry in history()] == [
        ("Subscription deleted", "s", []),
        ("Messages skipped", "s", []),
        ("1 dead letter redriven", "s", []),
        ("Subscription created", "s", []),
        ("Topic created", None, []),
    ]
    assert history(query="?limit=2&offset=1") == history()[1:3]


def test_administrator_of_one_topic_sees_nothing_else(rest: Rest) -> None:
    make_topic("permissions")
    apply(change("permissions", "properties", {"of": "an earlier topic"}))
    rest.call("DELETE", f"{NAMESPACE}/permissions")

    for name in ("permissions", "permissions2"):
        make_topic(name)
    apply(
        change("permissions", "grant", ["admin"], role="owner"),
        change("", "grant", ["admin"], role="permissions"),
        change("", "retention", 5),
    )
    Rest("stranger").call("DELETE", f"{NAMESPACE}/permissions/quota")

    texts = [entry["text"] for entry in history("owner", "permissions")]
    assert texts == ["Grant of owner from none to admin", "Topic created"]


def test_history_reads_neither_other_topics_nor_autoscaling(db: None) -> None:
    make_topic("orders")
    insert = """INSERT INTO scalable_auditevent (at, actor, action, target, request_id, outcome)
                SELECT clock_timestamp(), 'a', %s, %s, '', 'done' FROM generate_series(1, %s)"""

    work = []
    for count in (500, 5_000):
        prepared.execute(insert, ["operation.split", "topic://public/default/orders", count])
        prepared.execute(insert, ["topic.quota", "topic://public/default/other", count])
        prepared.execute("ANALYZE scalable_auditevent", [])
        work.append(find_lowest([count_work(history) for _ in range(2)], ("statements", "examined_rows")))
    assert_not_grown(work[0], work[1], factor=2)


def test_access_of_a_deleted_user_is_restored_only_after_a_question(rest: Rest) -> None:
    def ask(*changes: object, role: str = "owner") -> list[str]:
        outcomes = preview(*changes, role=role)["changes"]
        return [effect["description"] for outcome in outcomes for effect in outcome["effects"]]

    def add_ada() -> None:
        assert (
            rest.call("PUT", "/admin/v2/users/ada", {"password": "correct horse battery"}).status_code < 300
        )

    subscribe(make_topic("orders"))
    add_ada()
    roles = change("orders", "roles", ["app", "user:ada"], subscription="s")
    grant = change("orders", "grant", ["admin"], role="user:ada")
    apply(change("", "grant", ["admin"], role="owner"))
    assert ask(roles, grant) == []
    apply(roles, grant)

    rest.call("DELETE", "/admin/v2/users/ada")
    [restore] = history("owner")[0]["restore"]
    assert (
        ask(restore, roles)
        == ["gives access to whoever gets the name ada, because there is no such user"] * 2
    )
    assert Rest("owner").error("POST", CHANGES, {"changes": [restore]}) == (409, "change_harmful")

    add_ada()
    assert ["not the deleted user" in question for question in ask(restore, roles)] == [True, True]

    apply(restore)
    apply({**grant, "new": None})
    assert ask(restore) == []


def test_only_a_superuser_learns_which_users_exist(rest: Rest) -> None:
    User.objects.create(username="lou")
    apply(change("", "grant", ["admin"], role="owner"))

    def list_effects(grantee: str, role: str = "admin") -> list[Any]:
        return preview(change("", "grant", ["read"], role=grantee), role=role)["changes"][0]["effects"]

    [typo], [bare] = list_effects("user:luo"), list_effects("lou")
    assert (typo["harmful"], bare["harmful"]) == (True, False)
    assert "the closest name is lou" in typo["description"]
    assert "user:lou" in bare["description"]

    assert list_effects("user:lou") == list_effects("user:oidc:service") == []
    assert list_effects("user:luo", "owner") == list_effects("lou", "owner") == []
