"""Only a subscription's roles and the administrators may change it."""

from typing import Any

import pytest

from scalable.db import prepared
from scalable.domain.access import SYSTEM_ROLE, Scope
from scalable.domain.names import TopicName
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.subscriptions.dead_letters import redrive_subscription
from scalable.metadata.subscriptions import write_consumers
from scalable.models import Subscription
from scalable.services.access import grants, users
from scalable.services.subscriptions.lifecycle import create_subscription
from scalable.services.subscriptions.roles import adopt
from tests.support.problems import PROBLEMS, Runs, finding
from tests.support.rest.client import NAMESPACE, Rest, snapshot_rows
from tests.support.rest.endpoints import ENDPOINTS

TOPIC = f"{NAMESPACE}/orders"
BILLING = f"{TOPIC}/subscriptions/billing"
FORBIDDEN = (403, "subscription_forbidden")
CHANGES: dict[str, tuple[str, str, Any]] = {
    "createSubscription": ("PUT", "?type=QUEUE&replicated=true&role=stranger", None),
    "setSubscriptionRoles": ("PUT", "/roles", ["billing", "stranger"]),
    "setSubscriptionExclusive": ("PUT", "/exclusive", {"exclusive": True}),
    "deleteSubscription": ("DELETE", "?force=true", None),
    "seek": ("POST", "/seek?timestamp=0", None),
    "pauseSubscription": ("POST", "/pause", None),
    "resumeSubscription": ("POST", "/resume", None),
    "skip": ("POST", "/skip", None),
    "retryBlockedKeys": ("POST", "/blockedKeys/retry", None),
    "releaseBlockedKey": ("POST", "/blockedKeys/release?keyId=0", None),
    "deadLetterBlockedKey": (
        "POST",
        "/blockedKeys/deadLetter?segmentId=0&offset=9&deadLetterTopic=failed",
        None,
    ),
    "runQueueJobs": ("POST", "/jobs/run", {"all": True}),
    "cancelQueueJobs": ("POST", "/jobs/cancel", {"all": True}),
    "deadLetterQueueJobs": ("POST", "/jobs/deadLetter", {"all": True, "deadLetterTopic": "failed"}),
    "disconnectConsumer": ("POST", "/disconnect?consumer=a&registeredAtMs=", None),
    "undoSeek": ("POST", "/undo", None),
    "clearBacklog": ("POST", "/skip-all", None),
    "holdCheckpoint": ("PUT", "/checkpoint", None),
    "createDeadLetterTopic": ("PUT", "/deadLetterTopic", None),
    "redrive": ("POST", "/redrive?deadLetterTopic=failed", None),
    "redriveByReason": ("POST", "/redriveByReason?deadLetterTopic=failed&reason=r", None),
    "redriveSelected": (
        "POST",
        "/redriveSelected?deadLetterTopic=failed",
        {"messages": [{"segmentId": 0, "offset": 0}]},
    ),
    "enableSubscriptionReplication": ("PUT", "/replication", None),
    "disableSubscriptionReplication": ("DELETE", "/replication", None),
}


@pytest.fixture(autouse=True)
def orders(rest: Rest) -> None:
    for role in ("billing", "stranger", "user:vera"):
        grants.grant(scope=Scope("public"), role=role, actions=["produce", "consume"], actor="test")
    for path in (TOPIC, f"{NAMESPACE}/failed"):
        assert rest.call("PUT", path).status_code == 204
    assert rest.call("POST", f"{TOPIC}/messages", [{"value": "invoice"}]).status_code == 200


def checkpoint() -> dict[str, Any]:
    return {"incarnation": Rest().json(f"{TOPIC}/positions")["incarnation"], "positions": {"0": 1}}


def roles() -> list[str]:
    return list(Rest().json(BILLING)["roles"])


def test_every_endpoint_that_changes_a_subscription_is_covered() -> None:
    routes = {name: each for name, (_, _, each) in ENDPOINTS.items() if "/subscriptions/<" in each.route}
    assert {name for name, endpoint in routes.items() if endpoint.changes()} == CHANGES.keys()


@pytest.mark.sweep
@pytest.mark.parametrize("operation", CHANGES)
def test_only_the_creator_can_change_a_subscription(operation: str) -> None:
    (method, path, body), kind = CHANGES[operation], "QUEUE"
    if operation == "holdCheckpoint":
        body, kind = checkpoint(), "CHECKPOINT"
    if operation == "disconnectConsumer":
        kind = "CHECKPOINT"
    if operation in {
        "setSubscriptionExclusive",
        "retryBlockedKeys",
        "releaseBlockedKey",
        "deadLetterBlockedKey",
        "disconnectConsumer",
    }:
        kind = "STREAM"
    if operation == "redriveSelected":
        origin = {"original-topic": "topic://public/default/orders", "original-subscription": "billing"}
        Rest().call("POST", f"{NAMESPACE}/failed/messages", {"value": "invoice", "properties": origin})
    assert Rest("billing").call("PUT", f"{BILLING}?type={kind}").status_code == 204
    if operation == "undoSeek":
        Rest().call("POST", f"{BILLING}/skip-all")
    if operation == "disconnectConsumer":
        write_consumers(Subscription.objects.get(name="billing").pk, {"a": ""})
        path += str(Rest().json(BILLING)["consumers"][0]["registeredAtMs"])
    before = snapshot_rows(), Rest().json(f"{TOPIC}/stats")["subscriptions"]
    assert Rest("stranger").error(method, BILLING + path, body) == FORBIDDEN
    assert (snapshot_rows(), Rest().json(f"{TOPIC}/stats")["subscriptions"]) == before
    assert Rest("billing").call(method, BILLING + path, body).status_code in {200, 204}


def list_refusals(role: str, name: str = "billing") -> dict[str, str]:
    """Return the reason of each refused action. The details and both lists must agree."""
    rest = Rest(role)
    summaries = rest.json(f"{TOPIC}/stats/summary")["subscriptions"]
    found = rest.json("/admin/v2/scalable-subscriptions")["subscriptions"]
    details = rest.json(f"{TOPIC}/subscriptions/{name}")

    for row in [row for row in (*summaries, *found) if row["name"] == name]:
        assert row["allowedActions"] == details["allowedActions"]
        assert row["refusedActions"] == details["refusedActions"]
    refusals = {action: group["reason"] for group in details["refusedActions"] for action in group["actions"]}
    assert refusals.keys().isdisjoint(details["allowedActions"])
    return refusals


def test_subscription_says_which_actions_the_caller_can_take(settings) -> None:
    grants.grant(scope=Scope("public"), role="viewer", actions=["lookup"], actor="test")
    Rest("billing").call("PUT", BILLING)

    assert list_refusals("billing") == {"changeJobs": "Only a queue has jobs."}
    assert list_refusals("stranger")["pause"] == "Subscription billing does not belong to role stranger."
    assert list_refusals("viewer")["delete"] == "Role viewer lacks the consume permission."
    assert Rest("stranger").json(BILLING)["allowedActions"] == []

    settings.SCALABLE_READ_ONLY = True
    assert list_refusals("billing")["seek"] == "This server is read-only."


def test_problem_says_which_actions_the_caller_cannot_take(monkeypatch: pytest.MonkeyPatch) -> None:
    Rest("billing").call("PUT", BILLING)
    Runs(monkeypatch).find(finding("public/default/orders"))

    for rest in (Rest("billing"), Rest("stranger")):
        (problem,) = rest.json(f"{PROBLEMS}?kind=lag")["problems"]
        assert problem["refusedActions"] == rest.json(BILLING)["refusedActions"]


def test_subscription_of_a_job_cannot_be_moved_paused_or_limited() -> None:
    Rest("billing").call("PUT", f"{BILLING}/checkpoint", {**checkpoint(), "engine": "flink"})

    refusals = list_refusals("billing")
    assert "Flink job holds it" in refusals["pause"]
    assert {"seek", "skip", "clearBacklog", "undo", "limitRate"} < refusals.keys()
    assert "delete" not in refusals


def test_owner_shares_a_subscription_but_cannot_leave_it() -> None:
    billing, stranger = Rest("billing"), Rest("stranger")
    billing.call("PUT", BILLING)
    assert billing.error("PUT", f"{BILLING}/roles", ["stranger"]) == (400, "invalid_parameter")
    assert billing.error("PUT", f"{BILLING}/roles", ["billing", "a/b"]) == (400, "invalid_name")
    assert billing.call("PUT", f"{BILLING}/roles", ["stranger", "billing"]).status_code == 204
    assert stranger.call("POST", f"{BILLING}/skip").status_code == 204
    assert Rest().call("PUT", f"{BILLING}/roles", ["stranger"]).status_code == 204
    assert billing.error("POST", f"{BILLING}/skip") == FORBIDDEN


@pytest.mark.core
def test_stranger_cannot_add_itself_to_a_subscription() -> None:
    Rest("billing").call("PUT", BILLING)
    assert Rest("stranger").error("PUT", f"{BILLING}/roles", ["billing", "stranger"]) == FORBIDDEN
    assert roles() == ["billing"]


def test_administrator_reserves_a_subscription_for_a_role() -> None:
    Rest().call("PUT", f"{BILLING}?type=CHECKPOINT&role=billing")
    assert Rest("stranger").error("PUT", f"{BILLING}/checkpoint", checkpoint()) == FORBIDDEN
    assert Rest("billing").call("DELETE", BILLING).status_code == 204


def test_subscription_without_roles_is_closed_until_it_is_given() -> None:
    Rest().call("PUT", f"{BILLING}?type=CHECKPOINT")
    assert Rest("stranger").error("DELETE", BILLING) == FORBIDDEN
    assert Rest("stranger").error("PUT", f"{BILLING}?type=CHECKPOINT&role=stranger") == FORBIDDEN
    assert Rest("stranger").error("PUT", f"{BILLING}/checkpoint", checkpoint()) == FORBIDDEN
    assert roles() == []
    Rest().call("PUT", f"{BILLING}/roles", ["billing"])
    assert Rest("billing").call("PUT", f"{BILLING}/checkpoint", checkpoint()).status_code == 200


@pytest.mark.core
def test_peers_roles_do_not_replace_those_given_meanwhile() -> None:
    name = TopicName.resolve("orders")
    without_roles = create_subscription(name=name, subscription="billing", kind=SubscriptionType.STREAM)
    Rest().call("PUT", f"{BILLING}/roles", ["billing"])

    adopt(name, without_roles, ["stranger"])

    assert roles() == ["billing"]


def test_subscription_from_before_roles_is_open_to_every_consumer() -> None:
    Rest().call("PUT", BILLING)
    prepared.execute("UPDATE scalable_subscription SET roles = DEFAULT")
    assert Rest("stranger").call("POST", f"{BILLING}/skip-all").status_code == 204
    assert roles() == ["*"]


def test_consumer_cannot_create_or_move_the_position_of_a_redrive() -> None:
    name = redrive_subscription(TopicName.resolve("orders"), "billing")
    position = f"{NAMESPACE}/failed/subscriptions/{name}"
    assert Rest("stranger").error("PUT", f"{position}?type=QUEUE") == FORBIDDEN
    Rest("billing").call("PUT", f"{BILLING}?type=QUEUE")
    assert Rest("billing").call("POST", f"{BILLING}/redrive?deadLetterTopic=failed").status_code == 200
    assert Rest("stranger").error("PUT", f"{position}?type=QUEUE") == FORBIDDEN
    assert Rest("stranger").error("POST", f"{position}/skip-all") == FORBIDDEN


def test_subscription_of_a_deleted_user_stays_closed() -> None:
    Rest("user:vera").call("PUT", f"{BILLING}?type=CHECKPOINT")
    users.delete_role(role="user:vera", actor="test")
    assert roles() == [SYSTEM_ROLE], "Without a role, it would take the roles of its copy on a peer."
    assert Rest("stranger").error("PUT", f"{BILLING}/checkpoint", checkpoint()) == FORBIDDEN
