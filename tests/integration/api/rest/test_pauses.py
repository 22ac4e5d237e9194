"""Pausing a subscription over REST: its state, refusals, warnings, statistics and expiry."""

import uuid
from datetime import timedelta
from typing import Any

import pytest
from django.db import connection
from django.db.models import F
from pytest_django.fixtures import Settings

from scalable.domain.replication import SUBSCRIPTION_PREFIX
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.metadata import pauses as pause_metadata
from scalable.metadata import subscriptions
from scalable.metadata.clock import database_now, milliseconds
from scalable.models import AuditEvent, Node, Problem, Subscription, SubscriptionStats, Topic, TopicStats
from scalable.node.cluster_metrics import lag_metrics
from scalable.services import quotas
from scalable.services.controller.sessions import register_node
from scalable.services.diagnosis import runs
from scalable.services.stats.collector import collect_stats
from scalable.services.subscriptions import pauses
from scalable.utils import log_context
from tests.support.rest.client import NAMESPACE, Rest

pytestmark = pytest.mark.core

ORDERS = f"{NAMESPACE}/orders"
BILLING = f"{ORDERS}/subscriptions/billing"
HOUR_MS = 3_600_000


@pytest.fixture(autouse=True)
def billing(rest: Rest) -> None:
    """A subscription that is ten minutes behind."""
    rest.call("PUT", ORDERS)
    rest.call("PUT", BILLING)
    rest.call("POST", f"{ORDERS}/messages", [{"key": "key", "value": "order"}] * 5)
    with connection.cursor() as cursor:
        cursor.execute("UPDATE segment_batch SET appended_at = appended_at - interval '10 minutes'")


def post(rest: Rest, path: str, body: object = None) -> None:
    response = rest.call("POST", path, body)
    assert response.status_code == 204, response.content


def in_an_hour() -> int:
    return milliseconds(database_now()) + HOUR_MS


def measure(rest: Rest) -> dict[str, Any]:
    """Measure and diagnose, and return the subscription's summary."""
    TopicStats.objects.update(due_at_ms=0)
    collect_stats()
    runs.diagnose()
    summary: dict[str, Any] = rest.json("/admin/v2/scalable-subscriptions")["subscriptions"][0]
    return summary


def list_audited() -> list[tuple[str, str]]:
    events = AuditEvent.objects.filter(action__in=["subscription.pause", "subscription.resume"])
    return list(events.order_by("pk").values_list("action", "actor"))


def test_pausing_again_changes_only_the_end_and_resuming_is_idempotent(rest: Rest) -> None:
    post(rest, f"{BILLING}/pause")
    first = rest.json(BILLING)["pause"]
    assert (first["untilMs"], first["by"]) == (None, "admin")

    until_ms = in_an_hour()
    post(rest, f"{BILLING}/pause?untilMs={until_ms}&keepLonger=false")
    assert rest.json(f"{ORDERS}/subscriptions")["subscriptions"][0]["pause"] == {**first, "untilMs": until_ms}
    assert rest.error("POST", f"{BILLING}/pause?untilMs=1000") == (400, "invalid_parameter")

    post(rest, f"{BILLING}/resume")
    post(rest, f"{BILLING}/resume")
    assert rest.json(BILLING)["pause"] is None
    assert [action for action, _ in list_audited()] == [*["subscription.pause"] * 2, "subscription.resume"]


def test_second_pause_extends_the_first_but_never_shortens_it(rest: Rest) -> None:
    def pause_until(until_ms: int) -> object:
        post(rest, f"{BILLING}/pause?untilMs={until_ms}")
        return rest.json(BILLING)["pause"]["untilMs"]

    end_ms = in_an_hour()
    assert pause_until(end_ms) == pause_until(end_ms - 1_000) == end_ms
    assert pause_until(end_ms + 1_000) == end_ms + 1_000

    post(rest, f"{BILLING}/pause")
    assert pause_until(end_ms) is None


def warn(client: Rest, action: str) -> list[str]:
    warnings = client.call("POST", f"{BILLING}/{action}").json()["warnings"]
    return [warning["message"] for warning in warnings]


@pytest.fixture
def ann(rest: Rest, billing: None) -> Rest:
    post(rest, f"{ORDERS}/permissions/ann", ["admin"])
    return Rest("ann")


def test_colleague_neither_shortens_nor_takes_over_a_pause(rest: Rest, ann: Rest) -> None:
    post(rest, f"{BILLING}/pause")
    first, short = rest.json(BILLING)["pause"], f"pause?untilMs={in_an_hour()}"
    assert warn(ann, f"{short}&preview=true") == [
        "The subscription is already paused by admin without an end. That pause stays."
    ]
    assert "This shortens that pause" in warn(ann, f"{short}&keepLonger=false&preview=true")[0]

    for action in (short, short, "pause", "pause?keepLonger=false"):
        post(ann, f"{BILLING}/{action}")
        assert rest.json(BILLING)["pause"] == first

    post(ann, f"{BILLING}/{short}&keepLonger=false")
    assert rest.json(BILLING)["pause"]["by"] == "ann"


def test_preview_of_a_resume_names_a_pause_that_a_longer_one_covers(rest: Rest, ann: Rest) -> None:
    post(rest, f"{BILLING}/pause?untilMs=4102444800000")
    assert warn(rest, "resume?preview=true") == []

    post(ann, f"{BILLING}/pause")
    assert warn(ann, "resume?preview=true") == [
        "The subscription is paused by admin until 2100-01-01 at 00:00 UTC. Resuming ends that pause."
    ]
    assert "paused by ann without an end" in warn(rest, "resume?preview=true")[0]

    # A node of the last release begins a new pause, and leaves the covered one stored.
    Subscription.objects.update(paused_at=F("paused_at") + timedelta(seconds=1))
    assert warn(ann, "resume?preview=true") == []
    assert rest.json(BILLING)["pause"]["by"] == "ann"


def test_pause_that_has_reached_its_end_is_removed_and_audited(rest: Rest) -> None:
    post(rest, f"{BILLING}/pause?untilMs={in_an_hour()}")
    pauses.remove_ended()
    assert rest.json(BILLING)["pause"]

    log_context.clear()  # A node does this outside any request.
    Subscription.objects.update(paused_until=database_now())
    pauses.remove_ended()
    assert rest.json(BILLING)["pause"] is None
    assert list_audited()[-1] == ("subscription.resume", "pause-end")


def test_request_succeeds_only_once_every_live_node_has_confirmed(rest: Rest, settings: Settings) -> None:
    node_id = uuid.uuid4()
    register_node(node_id=node_id, url="http://127.0.0.1:1")
    Node.objects.update(heartbeat_at=F("heartbeat_at") + timedelta(hours=1))
    settings.SCALABLE_NODE_TIMEOUT_SECONDS = settings.SCALABLE_NODE_HEARTBEAT_SECONDS = 0.01

    assert rest.error("POST", f"{BILLING}/pause") == (409, "pause_unconfirmed")
    state = pause_metadata.read_state(node_id)
    assert state.subscription_ids == {Subscription.objects.get().pk}

    pause_metadata.confirm(node_id, state.version)
    assert pauses.is_confirmed(state.version)

    Node.objects.update(heartbeat_at=database_now() - timedelta(hours=1))
    post(rest, f"{BILLING}/pause")


def test_jobs_and_reserved_subscriptions_cannot_be_paused(rest: Rest) -> None:
    incarnation = Topic.objects.get(name="orders").pk
    hold = {"incarnation": incarnation, "positions": {}, "engine": "flink"}
    assert rest.call("PUT", f"{ORDERS}/subscriptions/job/checkpoint", hold).status_code == 200
    reserved = [f"{SUBSCRIPTION_PREFIX}west", "dlq-redrive-all"]
    for name in reserved:
        subscriptions.insert(incarnation, name, SubscriptionType.STREAM)

    for query in ("", "?preview=true"):
        codes = [
            rest.error("POST", f"{ORDERS}/subscriptions/{name}/pause{query}")[1]
            for name in ("job", *reserved)
        ]
        assert codes == ["subscription_not_pausable", "subscription_reserved", "subscription_not_pausable"]

    group = f"{ORDERS}/subscriptions/group"
    rest.call("PUT", f"{group}?type=CHECKPOINT")
    post(rest, f"{group}/pause")
    assert rest.error("PUT", f"{group}/checkpoint", hold) == (409, "subscription_paused")


def test_preview_warns_of_the_limits_that_the_pause_would_reach(rest: Rest) -> None:
    def preview(until_ms: int | None = None) -> list[str]:
        query = "" if until_ms is None else f"&untilMs={until_ms}"
        warnings = rest.call("POST", f"{BILLING}/pause?preview=true{query}").json()["warnings"]
        return [warning["code"] for warning in warnings]

    assert preview() == []

    post(rest, f"{ORDERS}/quota", {"messageTtlSeconds": 2 * 3_600, "backlogBytes": 10**6})
    assert preview() == ["messages_expire", "producers_rejected"]
    assert preview(in_an_hour()) == []

    # The oldest message has waited for ten minutes already.
    changes = {"messageTtlSeconds": 65 * 60, "backlogBytes": 1, "action": "drop_oldest"}
    post(rest, f"{ORDERS}/quota", changes)
    assert preview(in_an_hour()) == ["messages_expire", "messages_dropped"]
    assert rest.json(BILLING)["pause"] is None


def test_prefetched_messages_are_unknown_while_a_node_records_no_limits(rest: Rest) -> None:
    register_node(node_id=uuid.uuid4(), url="http://127.0.0.1:1")
    Node.objects.update(heartbeat_at=F("heartbeat_at") + timedelta(hours=1))

    preview = rest.call("POST", f"{BILLING}/pause?preview=true").json()
    assert preview["prefetchedMessages"] is None
    assert "unknown" in preview["warnings"][0]["message"]


def test_paused_subscription_does_not_lag_until_it_is_forgotten(rest: Rest) -> None:
    assert measure(rest)["problem"]["details"]["cause"] == "no_consumers"

    post(rest, f"{BILLING}/pause")
    summary = measure(rest)
    assert (summary["lagging"], summary["problem"], summary["pause"]["by"]) == (False, None, "admin")
    assert summary["lagSeconds"] >= 600
    assert rest.json("/admin/v2/scalable-stats")["laggingCount"] == 0
    assert TopicStats.objects.get(topic__name="orders").lag_ms == 0
    gauges = {metric.name: metric.samples for metric in lag_metrics()}
    assert [sample.value for sample in gauges["scalable_subscription_paused"]] == [1]

    Subscription.objects.update(paused_at=F("paused_at") - timedelta(days=1))
    problem = measure(rest)["problem"]
    assert (problem["details"], problem["subscription"]) == ({"cause": "paused"}, "billing")
    assert measure(rest)["problem"]["id"] == problem["id"]
    assert Problem.objects.get(kind="lag").details == {"cause": "paused"}

    post(rest, f"{BILLING}/pause?untilMs={in_an_hour()}&keepLonger=false")
    assert measure(rest)["problem"] is None


def test_ttl_and_quota_are_problems_during_a_pause(rest: Rest) -> None:
    def list_causes(**quota: int) -> set[str]:
        post(rest, f"{ORDERS}/quota", quota)
        measure(rest)
        problems = rest.json("/admin/v2/scalable-problems?kind=quota")["problems"]
        return {problem["details"]["cause"] for problem in problems}

    post(rest, f"{BILLING}/pause")
    assert list_causes(messageTtlSeconds=3_600) == set()
    assert list_causes(messageTtlSeconds=660, backlogBytes=1) == {"message_ttl", "backlog"}


def test_paused_subscription_never_expires(rest: Rest) -> None:
    post(rest, f"{ORDERS}/quota", {"subscriptionExpirySeconds": 60})
    post(rest, f"{BILLING}/pause")

    def sweep_after_an_idle_day() -> bool:
        Subscription.objects.update(idle_since=database_now() - timedelta(days=1))
        quotas.sweep_quotas(seconds=60)
        return Subscription.objects.exists()

    assert sweep_after_an_idle_day()
    post(rest, f"{BILLING}/resume")
    assert not sweep_after_an_idle_day()


def test_summary_says_when_consumers_were_last_seen(rest: Rest) -> None:
    assert measure(rest)["consumersLastSeenAtMs"] is None

    SubscriptionStats.objects.update(consumers=2)
    seen_at_ms = TopicStats.objects.get(topic__name="orders").measured_at_ms
    assert [measure(rest)["consumersLastSeenAtMs"] for _ in range(2)] == [seen_at_ms] * 2
