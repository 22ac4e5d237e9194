"""Who sets a subscription's lag threshold, and how files and the history show it."""

from typing import Any

import pytest

from tests.support.rest.changes import CHANGES, apply, change, preview
from tests.support.rest.client import NAMESPACE, Rest

ORDERS = f"{NAMESPACE}/orders"
CONFIG = "/admin/v2/namespaces/public/default/config"
FIVE_MINUTES = change("orders", "lagThreshold", "5 min", subscription="billing")


@pytest.fixture(autouse=True)
def billing(rest: Rest) -> None:
    apply(
        change("orders", "topic", {}),
        change("orders", "subscription", {"roles": ["payments", "watcher"]}, subscription="billing"),
        change("orders", "grant", ["consume"], role="payments"),
        change("orders", "grant", ["consume"], role="other"),
        change("orders", "grant", ["read"], role="watcher"),
    )


def read_threshold(subscription: str = "billing") -> tuple[str, str]:
    settings = Rest("watcher").json(f"{ORDERS}/subscriptions/{subscription}/settings")["settings"]
    (setting,) = (setting for setting in settings if setting["name"] == "lagThreshold")
    return setting["text"], setting["source"]


def test_only_the_roles_of_the_subscription_set_it(rest: Rest) -> None:
    body = {"changes": [FIVE_MINUTES]}
    assert Rest("watcher").error("POST", CHANGES, body) == (403, "forbidden")
    assert Rest("other").error("POST", CHANGES, body) == (403, "subscription_forbidden")
    for setting in ({"subscription": None}, {"setting": "retention"}):
        assert Rest("payments").error("POST", CHANGES, {"changes": [FIVE_MINUTES | setting]})[0] == 403

    apply(FIVE_MINUTES, role="payments")
    assert read_threshold() == ("5 minutes", "subscription")

    latest, *_ = rest.json(f"{ORDERS}/changes")["changes"]
    assert (latest["actor"], latest["subscription"]) == ("payments", "billing")
    assert latest["text"] == "Problem thresholds changed: Lag set to 5 minutes"


def test_it_is_inherited_from_the_topic_and_the_namespace() -> None:
    assert read_threshold() == ("30 seconds", "default")
    apply(change("", "lagThreshold", 120))
    assert read_threshold() == ("2 minutes", "namespace")
    apply(change("orders", "lagThreshold", 180))
    assert read_threshold() == ("3 minutes", "topic")
    assert preview(FIVE_MINUTES)["changes"][0]["oldText"] == "3 minutes (from the topic)"


def test_files_export_set_and_remove_it(rest: Rest) -> None:
    apply(FIVE_MINUTES)
    document = rest.json(CONFIG)
    subscriptions = document["topics"]["orders"]["subscriptions"]

    def apply_document() -> list[Any]:
        return list(rest.call("POST", CONFIG, document).json()["changes"])

    assert apply_document() == []

    threshold = subscriptions["billing"].pop("lagThreshold")
    subscriptions["export"] = {"roles": ["exporter"], "lagThreshold": threshold}
    apply_document()
    assert read_threshold("billing") == ("30 seconds", "default")
    assert read_threshold("export") == ("5 minutes", "subscription")
    assert apply_document() == []
