"""Show a subscription's key ranges and blocked keys, explain its lag, and skip one of its messages."""

from base64 import b64encode
from datetime import timedelta
from typing import Any

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.db import connection
from django.db.models import F

from scalable.domain.names import TopicName
from scalable.domain.subscriptions import blocked_keys
from scalable.domain.subscriptions.key_ranges import message_hash
from scalable.metadata import topics
from scalable.metadata.clock import database_now
from scalable.models import AuditEvent, ConsumerRegistration, Node, SubscriptionStats, TopicStats
from scalable.node.cluster_metrics import lag_metrics
from scalable.node.connections import PresenceTracker
from scalable.services.controller.sessions import V5_PREFIX, report_disconnected
from scalable.services.decoding import MESSAGE_COUNT_FIELD
from scalable.services.diagnosis import lag, runs
from scalable.services.stats.collector import collect_stats
from scalable.storage.registry import get_storage
from scalable.storage.types import SegmentKey
from scalable.wire.records import reserved
from scalable.wire.records.batch import Record, encode_batch
from tests.support.rest.client import NAMESPACE, Rest, complete_operation
from tests.support.services.consumer_group import Group
from tests.support.services.pending import block_keys
from tests.support.storage import append_batches

ORDERS = f"{NAMESPACE}/orders"
SUBSCRIPTION = f"{ORDERS}/subscriptions/s"
SKIP = f"{SUBSCRIPTION}/skip?segmentId=0&offset=3"
BLOCKED = f"{SUBSCRIPTION}/blockedKeys"
KEYS = [f"secret-{number}" for number in range(40)]
HALF = 32_768


def start(rest: Rest, keys: list[str] = KEYS, *, exclusive: bool = False) -> Group:
    """Give the consumer `a` messages that are an hour old."""
    rest.call("PUT", ORDERS)
    rest.call("POST", f"{ORDERS}/messages", [{"key": key, "value": "v"} for key in keys])
    with connection.cursor() as cursor:
        cursor.execute("UPDATE segment_batch SET appended_at = appended_at - interval '1 hour'")
    group = Group(topics.read(TopicName.resolve("orders")), exclusive=exclusive)
    Node.objects.update(url="http://127.0.0.1:1")  # Requests try to reach the leader.
    group.join("a")
    return group


def diagnose(rest: Rest, *, at_seconds: int) -> Any:
    """Return the details of the lag problem, if there is one."""
    TopicStats.objects.update(due_at_ms=0)
    collect_stats()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(runs, "database_now", lambda: database_now() + timedelta(seconds=at_seconds))
        runs.diagnose()
    problems = rest.json("/admin/v2/scalable-problems?kind=lag")["problems"]
    assert "secret" not in str(problems)
    return problems[0]["details"] if problems else None


def diagnose_progress(rest: Rest, group: Group) -> Any:
    diagnose(rest, at_seconds=0)
    group.acknowledge(0, 1)
    return diagnose(rest, at_seconds=60)


def test_ranges_show_owners_backlogs_and_blockers(rest: Rest) -> None:
    start(rest).join("b")
    complete_operation(rest, f"{ORDERS}/split/0")
    low, high, child, _ = rest.json(SUBSCRIPTION)["keyRanges"]
    offsets = [offset for offset, key in enumerate(KEYS) if message_hash(key, 0) >= HALF]
    assert (high["hashes"]["start"], high["owner"], high["nextOwner"]) == (HALF, "a", "b")
    assert (high["position"], high["msgBacklog"], low["msgBacklog"]) == (
        offsets[0],
        len(offsets),
        40 - len(offsets),
    )
    assert high["lagMs"] >= 3_600_000
    assert (child["owner"], child["waitsFor"], child["ancestorBacklog"]) == (None, [0], 40)
    for expected in ([False] * 3, [True, False, False]):
        assert [each["blocking"] for each in rest.json(f"{ORDERS}/backlogs")["segments"]] == expected
        rest.call("POST", f"{ORDERS}/messages", [{"value": "v"}])


def test_stuck_message_is_named_and_skipped(rest: Rest, monkeypatch: pytest.MonkeyPatch) -> None:
    group = start(rest)
    group.acknowledge(0, 3, ranges=[(4, 40)])
    assert diagnose(rest, at_seconds=0) is None
    found = diagnose(rest, at_seconds=10)
    assert (found["cause"], found["offset"], found["consumer"]) == ("stuck_message", 3, "a")
    assert found["retainedBytes"] > 0
    monkeypatch.setattr(lag, "WORK_SECONDS", 0)
    assert diagnose(rest, at_seconds=20)["cause"] == "stuck_message"

    generations = group.units("a")
    assert rest.call("POST", f"{SKIP}&preview=true").json()["backlogAfter"] == 0
    assert rest.call("POST", SKIP).status_code == 204
    assert group.units("a") == generations
    assert AuditEvent.objects.get(action="subscription.skip").after == {"segmentId": 0, "offset": 3}
    assert diagnose(rest, at_seconds=30) is None


def test_silent_consumer_is_not_declared_stuck(rest: Rest) -> None:
    start(rest)
    diagnose(rest, at_seconds=0)
    diagnose(rest, at_seconds=120)
    problems = str(rest.json("/admin/v2/scalable-problems?kind=lag"))
    assert "Consumer a has not acknowledged message 0:0." in problems
    assert "If it is filling a batch or just slow, raise the lag threshold." in problems


@pytest.mark.nightly
def test_consumer_that_holds_up_a_split_is_advised_to_acknowledge_sooner(rest: Rest) -> None:
    start(rest)
    diagnose(rest, at_seconds=0)
    assert "isAwaited" not in diagnose(rest, at_seconds=10)
    complete_operation(rest, f"{ORDERS}/split/0")
    assert diagnose(rest, at_seconds=100)["isAwaited"]
    assert "also when receive times out" in str(rest.json("/admin/v2/scalable-problems?kind=lag"))


@pytest.mark.nightly
def test_message_is_not_stuck_while_its_consumer_reads_another_backlog(rest: Rest) -> None:
    group = start(rest)
    (other,) = (key for key in group.divide(0, [HALF]) if not key.has_hash(message_hash(KEYS[0], 0)))
    diagnose(rest, at_seconds=0)
    group.acknowledge(0, 20, hashes=other.hashes)
    assert diagnose(rest, at_seconds=60)["cause"] == "catching_up"
    group.drain(0, hashes=other.hashes)
    diagnose(rest, at_seconds=120)
    assert diagnose(rest, at_seconds=180)["cause"] == "stuck_message"


@pytest.mark.nightly
def test_pause_in_a_moving_backlog_is_not_blamed_on_a_message(rest: Rest) -> None:
    diagnose_progress(rest, start(rest))
    assert diagnose(rest, at_seconds=100)["cause"] != "stuck_message"
    assert diagnose(rest, at_seconds=400)["cause"] == "stuck_message"


@pytest.mark.nightly
def test_disconnected_consumer_is_not_blamed_on_a_message(rest: Rest) -> None:
    group = start(rest)
    report_disconnected(leader=group.leader, consumers={group.subscription_id: ["a"]})
    diagnose(rest, at_seconds=0)
    found = diagnose(rest, at_seconds=300)
    assert (found["cause"], found["consumer"], found.get("offset")) == ("disconnected_consumer", "a", None)
    report_disconnected(leader=group.leader, consumers={group.subscription_id: []})
    assert diagnose(rest, at_seconds=310)["cause"] not in {"disconnected_consumer", "stuck_message"}
    assert diagnose(rest, at_seconds=400)["cause"] == "stuck_message"


@pytest.mark.nightly
def test_hot_key_is_identified_by_one_of_its_messages(rest: Rest) -> None:
    found = diagnose_progress(rest, start(rest, KEYS[:5] + ["secret"] * 30))
    assert (found["cause"], found["offset"]) == ("hot_key", 5)


@pytest.mark.nightly
@pytest.mark.parametrize("obstacle", ["exclusive", "sole_consumer", "range_limit"])
def test_idle_consumers_are_explained(rest: Rest, obstacle: str) -> None:
    group = start(rest, exclusive=obstacle != "range_limit")
    assert rest.call("POST", "/admin/v2/namespaces/public/default/limits", {"cursors": 1}).status_code == 204
    group.join("b")
    ConsumerRegistration.objects.filter(name="a").update(is_sole=obstacle == "sole_consumer")
    found = diagnose_progress(rest, group)
    assert (found["cause"], found["obstacle"], found["idleConsumers"]) == ("idle_consumers", obstacle, 1)
    assert rest.json(SUBSCRIPTION)["keyRangeLimitReached"] == (obstacle == "range_limit")


def test_sharing_is_not_advised_for_encrypted_batches(rest: Rest) -> None:
    rest.call("PUT", ORDERS)
    properties = {reserved.ENCRYPTION: b64encode(bytes([MESSAGE_COUNT_FIELD << 3, 10])).decode()}
    batch = encode_batch([Record("secret", b"v", properties=properties)] * 2, published_at_ms=0)
    store = SegmentKey(topics.read(TopicName.resolve("orders")).incarnation, 0)
    append_batches(get_storage(), store, [batch], producer=None)
    group = start(rest, exclusive=True)
    group.join("b")
    assert diagnose_progress(rest, group)["obstacle"] == "encrypted_batches"


@pytest.mark.parametrize("query", ["", "exclusive=true", "type=QUEUE"])
def test_skip_removes_exactly_one_message_once(rest: Rest, query: str) -> None:
    rest.call("PUT", ORDERS)
    rest.call("PUT", f"{SUBSCRIPTION}?{query}")
    rest.call("POST", f"{ORDERS}/messages", [{"value": "v"}] * 5)
    assert rest.call("POST", SKIP).status_code == 204
    for wrong in ("&offset=3", "&offset=5", "&offset=99", "&offset=1&count=2", ""):
        assert rest.error("POST", f"{SUBSCRIPTION}/skip?segmentId=0{wrong}") == (400, "invalid_parameter")
    assert rest.error("POST", f"{SUBSCRIPTION}/skip?segmentId=9&offset=0")[1] == "segment_not_found"
    assert [each["offset"] for each in rest.json(f"{SUBSCRIPTION}/peek")["messages"]] == [0, 1, 2, 4]
    assert rest.json(SUBSCRIPTION)["skippedMessages"] == 1


def test_skip_of_the_last_message_unblocks_the_children(rest: Rest) -> None:
    group = start(rest, KEYS[:4])
    group.acknowledge(0, 3)
    complete_operation(rest, f"{ORDERS}/split/0")
    rest.call("POST", SKIP)
    group.release_all("a")
    assert group.owners() == {1: "a", 2: "a"}


def test_only_the_subscriptions_roles_can_apply_the_fixes(rest: Rest) -> None:
    start(rest, exclusive=True)
    assert rest.call("POST", f"{ORDERS}/permissions/app", ["consume"]).status_code == 204
    app, fixes = (
        Rest("app"),
        [("POST", SKIP, None), ("PUT", f"{SUBSCRIPTION}/exclusive", {"exclusive": False})],
    )
    assert [app.error(*each)[1] for each in fixes] == ["subscription_forbidden"] * 2
    rest.call("PUT", f"{SUBSCRIPTION}/roles", ["app"])
    assert [app.call(*each).status_code for each in fixes] == [204, 204]
    assert not app.json(SUBSCRIPTION)["exclusive"]


# Blocked keys


def trace(rest: Rest, key: str) -> list[str]:
    return [
        each["subscriptions"]["s"]["state"] for each in rest.json(f"{ORDERS}/trace?key={key}")["messages"]
    ]


def test_failing_key_is_listed_retried_and_skipped_after_a_split(rest: Rest) -> None:
    group = start(rest, KEYS * 3)
    group.divide(0, [HALF])
    block_keys(group, [KEYS[3]])
    complete_operation(rest, f"{ORDERS}/split/0")
    (key,) = rest.json(BLOCKED)["keys"]
    assert (key["key"], key["state"], key["attempts"], key["lastError"]) == (
        KEYS[3],
        "failed",
        2,
        "secret error",
    )
    assert (key["message"], key["msgPending"]) == ({"segmentId": 0, "offset": 3}, 3)
    stats = rest.json(SUBSCRIPTION)
    assert (stats["msgBacklog"], stats["backlogExact"], stats["failingKeys"]) == (3, True, 1)
    assert [each["drained"] for each in stats["keyRanges"] if each["msgPending"]] == [True]
    assert trace(rest, KEYS[3]) == ["delayed", "waiting_for_key", "waiting_for_key"]
    diagnose(rest, at_seconds=0)
    found = diagnose(rest, at_seconds=10)
    assert (found["cause"], found["offset"], found["attempts"]) == ("failing_message", 3, 2)

    assert rest.call("POST", f"{BLOCKED}/retry?keyId=0").json() == {"retried": 0}
    assert rest.call("POST", f"{BLOCKED}/retry?keyId={key['keyId']}").json() == {"retried": 1}
    assert AuditEvent.objects.get(action="subscription.retry_keys").after == {
        "keyId": key["keyId"],
        "retried": 1,
    }
    assert trace(rest, KEYS[3])[0] == "waiting"
    rest.call("POST", SKIP)
    (key,) = rest.json(BLOCKED)["keys"]
    assert (key["state"], key["attempts"], key["message"]["offset"]) == ("ready", 0, 43)


def test_blocked_key_has_no_clear_time_although_other_keys_are_acknowledged(rest: Rest) -> None:
    block_keys(start(rest), [KEYS[3]])
    diagnose(rest, at_seconds=0)
    assert diagnose(rest, at_seconds=10)["cause"] == "failing_message"
    SubscriptionStats.objects.update(ack_rate=5)
    for _ in range(2):
        for path in (f"{ORDERS}/stats/summary", f"{ORDERS}/backlogs?segmentId=0"):
            (found,) = rest.json(path)["subscriptions"]
            assert (found["lagging"], found["clearsInSeconds"]) == (True, None)
        SubscriptionStats.objects.update(failing_keys=0)  # The diagnosis alone is enough.


@pytest.mark.nightly
def test_many_failing_keys_are_a_cause_that_needs_no_consumers(
    rest: Rest, monkeypatch: pytest.MonkeyPatch
) -> None:
    group = start(rest, KEYS[:1] + KEYS[1:] * 25)
    diagnose(rest, at_seconds=0)
    TopicStats.objects.update(measured_at_ms=F("measured_at_ms") - 10_000)
    block_keys(group, KEYS[1:])
    found = diagnose(rest, at_seconds=10)
    assert (found["cause"], found["keys"], found["suggestedConsumers"]) == ("failing_keys", 39, 1)
    gauges = {
        each.name.removeprefix("scalable_subscription_"): each.samples[0].value for each in lag_metrics()
    }
    assert (gauges["blocked_keys"], gauges["failing_keys"], gauges["pending_messages"]) == (39, 39, 975)
    pages = [rest.json(f"{BLOCKED}?limit=20&offset={offset}") for offset in (0, 20)]
    assert [(each["total"], each["nextOffset"]) for each in pages] == [(39, 20), (39, None)]
    assert {each["key"] for page in pages for each in page["keys"]} == set(KEYS[1:])

    for limit, bound in (("MAX_PENDING_MESSAGES", "messages"), ("MAX_BLOCKED_KEYS", "keys")):
        monkeypatch.setattr(blocked_keys, limit, 39)
        assert (
            diagnose(rest, at_seconds=20)["bound"] == rest.json(SUBSCRIPTION)["blockedLimitReached"] == bound
        )
    assert rest.call("POST", f"{BLOCKED}/retry").json() == {"retried": 39}


def test_backlog_of_recovered_keys_needs_consumers(rest: Rest) -> None:
    group = start(rest, KEYS[:1] + KEYS[1:] * 25)
    diagnose(rest, at_seconds=0)
    TopicStats.objects.update(measured_at_ms=F("measured_at_ms") - 10_000)
    block_keys(group, KEYS[1:], "due")
    found = diagnose(rest, at_seconds=10)
    assert (found["cause"], found["suggestedConsumers"] > 1) == ("too_few_consumers", True)


def test_unacknowledged_keys_of_a_consumer_that_keeps_up_need_no_consumers(rest: Rest) -> None:
    group = start(rest, KEYS[1:] * 25 + KEYS[:1])
    diagnose(rest, at_seconds=0)
    TopicStats.objects.update(measured_at_ms=F("measured_at_ms") - 10_000)
    group.acknowledge(0, 0, ranges=[(975, 976)])
    assert diagnose(rest, at_seconds=100)["suggestedConsumers"] == 1


def test_key_whose_handler_may_still_run_is_not_retried(rest: Rest) -> None:
    block_keys(start(rest), [KEYS[3]], "stuck")
    before = rest.json(BLOCKED)
    assert rest.call("POST", f"{BLOCKED}/retry").json() == {"retried": 0}
    assert (rest.json(BLOCKED), before["keys"][0]["state"]) == (before, "timed_out")


@pytest.mark.nightly
def test_awaited_holder_is_named_and_released_once_its_messages_are_gone(rest: Rest) -> None:
    moving = next(key for key in KEYS if message_hash(key, 0) >= HALF)
    group = start(rest, [moving] * 2)
    block_keys(group, [moving], "held")
    assert rest.json(SUBSCRIPTION)["acknowledgementWaits"] == []
    diagnose(rest, at_seconds=0)
    assert diagnose(rest, at_seconds=10)["cause"] == "stuck_message"
    group.join("b")
    group.release_all("a")
    assert rest.json(SUBSCRIPTION)["acknowledgementWaits"] == [
        {"consumer": "a", "reason": "keys", "count": 1}
    ]
    assert diagnose(rest, at_seconds=20)["cause"] == "held_keys"
    assert trace(rest, moving) == ["delivered", "waiting_for_key"]

    release = f"{BLOCKED}/release?keyId={rest.json(BLOCKED)['keys'][0]['keyId']}"
    assert rest.error("POST", release) == (400, "invalid_parameter")
    rest.call("POST", f"{SUBSCRIPTION}/skip?count=1")
    assert rest.json(BLOCKED)["keys"][0]["state"] == "held_after_drop"
    assert rest.call("POST", release).status_code == 204
    assert [(each["state"], each["msgPending"]) for each in rest.json(BLOCKED)["keys"]] == [("ready", 1)]
    assert AuditEvent.objects.filter(action="subscription.release_key", outcome="done").count() == 1


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("name", "limit", "cause"),
    [("MAX_HELD_MESSAGES", 1, "held_limit"), ("MAX_LOOK_AHEAD", 3, "look_ahead_limit")],
)
def test_bound_of_a_consumer_is_named(
    rest: Rest, monkeypatch: pytest.MonkeyPatch, name: str, limit: int, cause: str
) -> None:
    moving = next(key for key in KEYS if message_hash(key, 0) >= HALF)
    group = start(rest, [moving] * 4)
    block_keys(group, [moving], "held")
    group.join("b")
    group.release_all("a")
    rest.call("POST", f"{ORDERS}/messages", [{"key": moving, "value": "v"}])
    monkeypatch.setattr(lag, name, limit + 1)
    diagnose(rest, at_seconds=0)
    assert diagnose(rest, at_seconds=10)["cause"] == "held_keys"
    monkeypatch.setattr(lag, name, limit)
    found = diagnose(rest, at_seconds=20)
    assert (found["cause"], found["consumer"], found["limit"]) == (cause, "a", limit)


@pytest.mark.nightly
def test_entry_limit_is_named_while_the_node_reports_it(rest: Rest) -> None:
    async def call(function: Any, *arguments: Any, **options: Any) -> Any:
        return await sync_to_async(function)(*arguments, **options)

    group, is_reached = start(rest), True
    Node.objects.update(heartbeat_at=database_now() + timedelta(hours=1))
    tracker = PresenceTracker(Node.objects.all()[0].pk, call)
    async_to_sync(tracker.add)(
        object(),
        name="a",
        incarnation=group.key(0).incarnation,
        subscription_id=group.subscription_id,
        is_at_entry_limit=lambda: is_reached,
    )
    diagnose(rest, at_seconds=0)
    async_to_sync(tracker.reconcile)()
    assert diagnose(rest, at_seconds=10)["cause"] == "unacknowledged_limit"
    is_reached = False
    async_to_sync(tracker.reconcile)()
    assert diagnose(rest, at_seconds=20)["cause"] == "stuck_message"


def test_consumers_that_must_finish_their_ranges_are_named(rest: Rest) -> None:
    start(rest).join("b")
    complete_operation(rest, f"{ORDERS}/split/0")
    assert rest.json(SUBSCRIPTION)["acknowledgementWaits"] == []
    ConsumerRegistration.objects.update(session_id=V5_PREFIX)
    waits = rest.json(SUBSCRIPTION)["acknowledgementWaits"]
    assert [(each["consumer"], each["reason"]) for each in waits] == [("a", "handover"), ("a", "segment")]


def test_keys_and_errors_need_the_right_to_read_messages(rest: Rest) -> None:
    block_keys(start(rest), [KEYS[3]])
    rest.call("POST", f"{ORDERS}/permissions/viewer", ["lookup"])
    rest.call("POST", f"{ORDERS}/permissions/reader", ["read"])
    assert "secret" not in str(Rest("viewer").json(SUBSCRIPTION))
    assert (
        Rest("viewer").error("GET", BLOCKED)[0] == Rest("reader").error("POST", f"{BLOCKED}/retry")[0] == 403
    )
    assert Rest("reader").json(BLOCKED)["total"] == 1
