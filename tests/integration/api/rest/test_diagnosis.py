"""Problems start at their thresholds, end after their fixes, and are the same wherever they are shown."""

import uuid
from collections.abc import Callable
from datetime import timedelta
from typing import Any
from uuid import uuid4

import pytest
from django.db import connection
from django.db.models import F
from django.test.utils import CaptureQueriesContext

from scalable.domain.names import TopicName
from scalable.domain.replication import SUBSCRIPTION_PREFIX, GapCause
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.metadata import topics
from scalable.metadata.clock import database_now
from scalable.metadata.cluster import ScheduleEntry
from scalable.metadata.replication.links import record_gap
from scalable.models import (
    ClientConnection,
    Heartbeat,
    LoadWatermark,
    Node,
    Process,
    ReplicationLink,
    Schedule,
    Subscription,
    Topic,
    TopicStats,
)
from scalable.models import Problem as ProblemRow
from scalable.node.cluster_metrics import health_metrics
from scalable.services import cluster, quotas
from scalable.services.controller.sessions import register_node
from scalable.services.diagnosis import runs
from scalable.services.stats.collector import collect_stats
from scalable.storage.registry import get_storage
from scalable.storage.types import SegmentKey
from tests.support.rest.changes import CHANGES, apply, change
from tests.support.rest.client import NAMESPACE, Rest, complete_operation
from tests.support.scaling import evaluate_at_rate
from tests.support.services.aged_topics import set_retention, subscribe
from tests.support.services.consumer_group import elect_leader
from tests.support.services.replication import add_link
from tests.support.topology import make_topic
from tools.waiting_jobs import add_jobs

PROBLEMS = "/admin/v2/scalable-problems"
ORDERS = f"{NAMESPACE}/orders"
PATH = NAMESPACE.removeprefix("/admin/v2/scalable/")
SETTINGS = f"/admin/v2/namespaces/{PATH}"
Announced = Callable[[], list[tuple[str, int]]]
TASKS = (cluster.AUTOSCALE_TASK, cluster.DIAGNOSIS_TASK)


@pytest.fixture(autouse=True)
def services(rest: Rest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make every service healthy for the whole test."""
    monkeypatch.setattr("scalable.metadata.clock_steps.TOLERANCE_SECONDS", 7_200)
    later = database_now() + timedelta(hours=1)
    cluster.publish_schedule([ScheduleEntry(name, "", 10, 10) for name in TASKS])
    cluster.record_heartbeat("worker", "worker-1")
    Heartbeat.objects.update(seen_at=later)
    Schedule.objects.update(last_run_at=later)
    LoadWatermark.objects.create(reporter="healthy", watermark=later, updated_at=later)


@pytest.fixture
def announced(rest: Rest) -> Announced:
    """Return a function that lists what a webhook has been told."""
    call(rest, "PUT", "/admin/v2/webhooks/all", {"url": "http://127.0.0.1:1"})

    def list_events() -> list[tuple[str, int]]:
        deliveries = rest.json("/admin/v2/webhooks/all/deliveries")["deliveries"]
        return [
            (each["type"].removeprefix("problem."), each["problem"]["id"]) for each in reversed(deliveries)
        ]

    return list_events


def call(rest: Rest, method: str, path: str, body: object = None) -> Any:
    response = rest.call(method, path, body)
    assert response.status_code < 300, response.content
    return response.json() if response.content else None


def fill(rest: Rest, topic: str, count: int, *, subscription: str = "") -> None:
    rest.call("PUT", topic)
    if subscription:
        call(rest, "PUT", f"{topic}/subscriptions/{subscription}")
    call(rest, "POST", f"{topic}/messages", [{"key": "secret-key", "value": "v" * 100}] * count)


def age_messages(seconds: int) -> None:
    with connection.cursor() as cursor:
        cursor.execute("UPDATE segment_batch SET appended_at = appended_at - %s::interval", [f"{seconds} s"])


def diagnose(rest: Rest, *, measure_all: bool = True) -> list[dict[str, Any]]:
    """Run the task, and return the problems after checking that the lists and the metrics agree."""
    if measure_all:
        TopicStats.objects.update(due_at_ms=0)
    collect_stats()
    runs.diagnose()
    problems: list[dict[str, Any]] = rest.json(PROBLEMS)["problems"]
    samples = [sample for metric in health_metrics() for sample in metric.samples]
    assert sum(each.value for each in samples if each.name == "scalable_problems") == len(problems)
    topics = rest.json("/admin/v2/scalable-topics")["topics"]
    for row in topics:
        path = f"{row['namespace']}/{row['name']}/"
        worst = next((each for each in problems if path.startswith(each["resource"] + "/")), None)
        worst = worst and {name: value for name, value in worst.items() if name != "refusedActions"}
        assert (row["status"], row["problem"]) == (worst["kind"] if worst else "healthy", worst)
    for status in {row["status"] for row in topics}:
        filtered = rest.json(f"/admin/v2/scalable-topics?status={status}")["topics"]
        assert filtered == [row for row in topics if row["status"] == status]
    assert "secret-key" not in str(problems)
    return problems


def causes(rest: Rest) -> list[str]:
    return [problem["details"]["cause"] for problem in diagnose(rest)]


def subscription_row(rest: Rest) -> tuple[str, bool]:
    (row,) = rest.json("/admin/v2/scalable-subscriptions")["subscriptions"]
    assert rest.json("/admin/v2/scalable-stats")["laggingCount"] == row["lagging"]
    (application,) = rest.json("/admin/v2/scalable-applications")["applications"]
    assert application["problemCount"] == (row["problem"] is not None)
    assert (application["laggingCount"], application["consumerCount"]) == (
        row["lagging"],
        row["consumerCount"],
    )
    return row["status"], row["lagging"]


@pytest.mark.nightly
def test_job_lags_only_after_two_intervals_or_when_it_stops(rest: Rest) -> None:
    fill(rest, ORDERS, 5)
    hold = {"incarnation": Topic.objects.get(name="orders").pk, "positions": {}, "engine": "spark"}
    path = f"{ORDERS}/subscriptions/job/checkpoint"
    call(rest, "PUT", path, {**hold, "intervalMs": 60_000})
    age_messages(120)
    assert (causes(rest), subscription_row(rest)) == ([], ("healthy", False))
    job = rest.json(f"{ORDERS}/stats/summary")["subscriptions"][0]["job"]
    assert (job["engine"], job["running"], job["intervalMs"]) == ("spark", True, 60_000)

    Subscription.objects.update(job_seen_at=F("job_seen_at") - timedelta(seconds=61))
    assert (causes(rest), subscription_row(rest)) == (["stopped_job"], ("lag", True))

    call(rest, "PUT", path, {**hold, "intervalMs": 1_000})
    (problem,) = diagnose(rest)
    assert problem["details"]["cause"] == "slow_job"
    assert problem["summary"].endswith("5 unacknowledged messages. Its Spark job is running.")
    assert rest.call("PUT", path, {**hold, "engine": "storm"}).status_code == 400


@pytest.mark.nightly
def test_scheduled_job_lags_only_if_a_run_fails_or_none_follows(rest: Rest) -> None:
    def hold_and_exit(*, finished: bool) -> None:
        hold = {"incarnation": Topic.objects.get(name="orders").pk, "positions": {}, "engine": "spark"}
        call(rest, "PUT", f"{ORDERS}/subscriptions/job/checkpoint", {**hold, "finished": finished})
        Subscription.objects.update(job_seen_at=F("job_seen_at") - timedelta(hours=1))

    fill(rest, ORDERS, 5)
    hold_and_exit(finished=True)
    age_messages(25 * 3600)
    assert (causes(rest), subscription_row(rest)) == ([], ("healthy", False))

    hold_and_exit(finished=False)
    assert (causes(rest), subscription_row(rest)) == (["stopped_job"], ("lag", True))

    hold_and_exit(finished=True)
    age_messages(49 * 3600)
    (problem,) = diagnose(rest)
    assert problem["summary"].endswith("Its Spark job finished its last run, and has not run since.")


@pytest.mark.nightly
@pytest.mark.slow
def test_lag_follows_the_inherited_threshold(rest: Rest, announced: Announced) -> None:
    fill(rest, ORDERS, 5, subscription="billing")
    age_messages(3_600)
    (problem,) = diagnose(rest)
    assert problem["summary"].endswith("minutes behind, with 5 unacknowledged messages and no consumers.")
    assert (problem["topic"], problem["subscription"]) == (f"{PATH}/orders", "billing")
    assert subscription_row(rest) == ("lag", True)
    age_messages(600)
    (later,) = diagnose(rest)
    assert (later["id"], later["startedAtMs"]) == (problem["id"], problem["startedAtMs"])
    assert later["summary"] != problem["summary"]

    apply(change("", "lagThreshold", 86_400))
    assert (diagnose(rest), subscription_row(rest)) == ([], ("healthy", False))
    assert announced() == [("started", problem["id"]), ("ended", problem["id"])]
    for seconds, expected in ((60, ["no_consumers"]), (-1, []), (None, [])):
        apply(change("orders", "lagThreshold", seconds))
        assert causes(rest) == expected
    assert rest.json(f"{ORDERS}/thresholds")["effective"]["lagSeconds"] == 86_400
    zero = {"changes": [change("orders", "lagThreshold", 0)]}
    assert rest.error("POST", CHANGES, zero) == (400, "invalid_parameter")
    apply(change("", "lagThreshold", None))
    assert causes(rest) == ["no_consumers"]


@pytest.mark.nightly
def test_subscription_has_its_own_lag_threshold(rest: Rest, announced: Announced) -> None:
    fill(rest, ORDERS, 5, subscription="billing")
    call(rest, "PUT", f"{ORDERS}/subscriptions/export")
    age_messages(3_600)

    def list_lagging() -> list[str]:
        names = sorted(problem["subscription"] for problem in diagnose(rest))
        rows = rest.json("/admin/v2/scalable-subscriptions")["subscriptions"]
        assert sorted(row["name"] for row in rows if row["lagging"]) == names
        (topic,) = rest.json("/admin/v2/scalable-topics")["topics"]
        assert topic["stats"]["lagging"] == bool(names)
        return names

    apply(change("orders", "lagThreshold", "1 day", subscription="export"))
    assert list_lagging() == ["billing"]
    assert len(announced()) == 1

    apply(change("orders", "lagThreshold", "off", subscription="billing"))
    assert list_lagging() == []

    apply(
        change("orders", "lagThreshold", "off"), change("orders", "lagThreshold", 300, subscription="export")
    )
    apply(change("orders", "lagThreshold", None, subscription="billing"))
    assert list_lagging() == ["export"]


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("limit", "text"),
    [
        ("MAX_UNACKNOWLEDGED_RANGES", "Segment 0 has"),
        ("MAX_UNACKNOWLEDGED_ENTRIES", "Consumer c has reached"),
    ],
)
def test_queue_at_a_limit_names_it(
    rest: Rest, monkeypatch: pytest.MonkeyPatch, limit: str, text: str
) -> None:
    monkeypatch.setattr(f"scalable.services.diagnosis.lag.{limit}", 3)
    topic = make_topic("orders", segments=1)
    subscribe(topic, kind=SubscriptionType.QUEUE)
    add_jobs(topic.incarnation, 5, "new")
    elect_leader(topic)
    Node.objects.update(heartbeat_at=database_now() + timedelta(hours=1))
    ClientConnection.objects.create(
        id=uuid4(),
        node=Node.objects.all()[0],
        incarnation=topic.incarnation,
        subscription_id=Subscription.objects.get(name="s").pk,
        name="c",
        connected_at_ms=1,
        is_at_entry_limit=limit == "MAX_UNACKNOWLEDGED_ENTRIES",
    )
    storage, key = get_storage(), SegmentKey(topic.incarnation, 0)
    storage.claim(
        key, subscription="s", consumer="c", session="c", max_messages=3, max_bytes=9_999, lease_seconds=600
    )
    (problem,) = diagnose(rest)
    assert problem["details"]["cause"] == "unacknowledged_limit"
    assert text in problem["summary"]
    storage.return_claims(key, subscription="s", session="c", ranges=[(0, 3)], delay_seconds=600)
    ClientConnection.objects.update(is_at_entry_limit=False)
    assert "unacknowledged_limit" not in causes(rest)


@pytest.mark.core
@pytest.mark.parametrize("situation", ["first attempt", "retry", "behind a scheduled job"])
def test_hung_queue_consumer_is_named_with_its_job(rest: Rest, situation: str) -> None:
    topic = make_topic("orders", segments=1)
    subscribe(topic, kind=SubscriptionType.QUEUE)
    if situation == "behind a scheduled job":
        call(rest, "POST", f"{ORDERS}/messages", {"value": "later", "deliverAtMs": 4_000_000_000_000})
    offset = int(situation == "behind a scheduled job")
    fill(rest, ORDERS, 1)

    elect_leader(topic)
    Node.objects.update(heartbeat_at=database_now() + timedelta(hours=1))
    for client_id in ("healthy", "hung"):
        ClientConnection.objects.create(
            id=uuid4(),
            node=Node.objects.all()[0],
            incarnation=topic.incarnation,
            subscription_id=Subscription.objects.get(name="s").pk,
            name="worker",
            client_id=client_id,
            connected_at_ms=1,
        )

    storage, key = get_storage(), SegmentKey(topic.incarnation, 0)
    limits = {"max_messages": 1, "max_bytes": 9_999, "lease_seconds": 600}
    storage.claim(key, subscription="s", consumer="worker\thung", session="c", **limits)

    # The job has been running for ten minutes.
    age_messages(600)
    with connection.cursor() as cursor:
        cursor.execute(
            "UPDATE segment_pending SET deliveries = %s,"
            " session = segment_stamp_session('c', now() - interval '10 minutes') WHERE session IS NOT NULL",
            [2 if situation == "retry" else 1],
        )
    assert diagnose(rest) == []  # One look cannot tell whether the consumer advances.

    row = ProblemRow.objects.get(kind="lag")
    row.details["watch"]["sinceMs"] -= 30_000
    row.found_at_ms -= 30_000
    row.save()
    (problem,) = diagnose(rest)
    assert f"Consumer worker has held job 0:{offset} for" in problem["summary"]
    assert (problem["details"]["cause"], problem["details"]["clientId"]) == ("stuck_message", "hung")


@pytest.mark.nightly
def test_idle_backlog_is_watched_until_its_topic_is_deleted(rest: Rest, announced: Announced) -> None:
    fill(rest, ORDERS, 5, subscription="billing")
    apply(change("orders", "lagThreshold", 600))
    assert diagnose(rest) == []
    TopicStats.objects.update(due_at_ms=F("due_at_ms") + 1_800_000)
    age_messages(3_600)
    (problem,) = diagnose(rest, measure_all=False)
    call(rest, "DELETE", f"{ORDERS}?force=true")
    call(rest, "PUT", ORDERS)
    assert rest.json(PROBLEMS)["problems"] == []
    assert rest.json("/admin/v2/scalable-topics")["topics"][0]["status"] == "healthy"
    assert diagnose(rest) == []
    assert (announced()[-1], ProblemRow.objects.count()) == (("ended", problem["id"]), 0)


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize("is_split", [False, True])
def test_transaction_blocks_only_what_waits_behind_it(rest: Rest, is_split: bool) -> None:
    call(rest, "PUT", ORDERS)
    call(rest, "PUT", f"{ORDERS}/subscriptions/billing")
    apply(change("orders", "blockedThreshold", 0), change("orders", "lagThreshold", -1))
    key = call(rest, "POST", "/admin/v2/transactions", {"timeoutSeconds": 300})["transactionId"]
    call(rest, "POST", f"{ORDERS}/messages?transactionId={key}", {"key": "k", "value": "uncommitted"})
    assert diagnose(rest) == []
    if is_split:
        complete_operation(rest, f"{ORDERS}/split/0")
    fill(rest, ORDERS, 100)
    (problem,) = diagnose(rest)
    blocked = rest.json(f"{ORDERS}/stats/summary")["blockedBy"]
    assert problem["details"]["transactionId"] == blocked["transactionId"] == key
    assert problem["details"]["msgWaiting"] == blocked["msgWaiting"] == (0 if is_split else 100)
    assert subscription_row(rest) == ("transaction", False)
    call(rest, "POST", f"/admin/v2/transactions/{key}/abort")
    assert diagnose(rest) == []


@pytest.mark.nightly
@pytest.mark.slow
def test_overload_is_a_problem_only_if_it_cannot_be_split(rest: Rest) -> None:
    name = f"{PATH}/orders"
    call(rest, "PUT", ORDERS)
    call(rest, "POST", f"{ORDERS}/autoScalePolicy", {"maxSegments": 1})
    apply(change("orders", "overloadThreshold", 600))
    evaluate_at_rate(name, 1_000_000)
    assert diagnose(rest) == []
    ProblemRow.objects.update(found_at_ms=F("found_at_ms") - 600_000)
    (problem,) = diagnose(rest)
    assert (problem["details"]["cause"], problem["details"]["segmentId"]) == ("MAX_SEGMENTS", 0)
    call(rest, "POST", f"{ORDERS}/autoScalePolicy", {"enabled": False})
    assert causes(rest) == ["DISABLED"]
    call(rest, "DELETE", f"{ORDERS}/autoScalePolicy")
    assert causes(rest) == []
    Topic.objects.filter(name="orders").update(auto_scale_policy={"minSegments": 9, "maxSegments": 2})
    assert causes(rest) == ["POLICY_INVALID"]


@pytest.mark.slow
def test_dead_letters_count_until_a_subscription_has_handled_them(rest: Rest) -> None:
    letters = f"{ORDERS}-mail-DLQ"
    call(rest, "PUT", ORDERS)
    call(rest, "PUT", f"{ORDERS}/subscriptions/mail?type=QUEUE")
    apply(change("", "lagThreshold", -1))
    fill(rest, letters, 3)
    assert [each["details"]["messages"] for each in diagnose(rest)] == [3]
    call(rest, "POST", f"{ORDERS}/subscriptions/mail/redrive")
    assert diagnose(rest) == []
    fill(rest, letters, 2)
    assert [each["details"]["messages"] for each in diagnose(rest)] == [2]
    apply(change(letters.removeprefix(f"{NAMESPACE}/"), "deadLetterThreshold", 3))
    assert diagnose(rest) == []


@pytest.mark.nightly
@pytest.mark.parametrize("ending", ["redrive", "acknowledge"])
def test_skipped_dead_letters_count_until_they_are_handled(rest: Rest, ending: str) -> None:
    letters, query = f"{NAMESPACE}/shared-DLQ", f"?deadLetterTopic={PATH}/shared-DLQ"
    apply(change("", "lagThreshold", -1))
    for path in (letters, ORDERS, *(f"{ORDERS}/subscriptions/{name}?type=QUEUE" for name in "ab")):
        call(rest, "PUT", path)

    def fail(names: str) -> None:
        origins = [
            {"original-topic": f"topic://{PATH}/orders", "original-subscription": name} for name in names
        ]
        call(
            rest,
            "POST",
            f"{letters}/messages",
            [{"key": "k", "value": "v", "properties": each} for each in origins],
        )

    def count_after(path: str, body: object = None) -> int:
        call(rest, "POST", path, body)
        return sum(each["details"]["messages"] for each in diagnose(rest))

    fail("aa")
    assert count_after(f"{ORDERS}/subscriptions/a/redrive{query}") == 0
    fail("bababa")
    assert count_after(f"{ORDERS}/subscriptions/a/redrive{query}") == 3
    selection = {"messages": [{"segmentId": 0, "offset": 6}]}
    assert count_after(f"{ORDERS}/subscriptions/b/redriveSelected{query}", selection) == 2
    if ending == "redrive":
        assert count_after(f"{ORDERS}/subscriptions/b/redrive{query}") == 0
    else:
        call(rest, "PUT", f"{letters}/subscriptions/support")
        store = SegmentKey(topics.read(TopicName.resolve(f"{PATH}/shared-DLQ")).incarnation, 0)
        for position, expected in ((3, [1]), (5, [])):
            get_storage().skip_to(store, subscription="support", position=position)
            assert [each["details"]["messages"] for each in diagnose(rest)] == expected


def test_dead_letter_problem_gives_their_size_until_they_are_discarded(rest: Rest) -> None:
    letters = f"{ORDERS}-mail-DLQ"
    fill(rest, letters, 3)
    call(rest, "PUT", f"{letters}/subscriptions/late?initialPosition=latest")
    size_bytes = rest.json(f"{letters}/quota")["usage"]["storageBytes"]

    (problem,) = diagnose(rest)
    assert (problem["details"]["messages"], problem["details"]["sizeBytes"]) == (3, size_bytes)
    assert f"{size_bytes} bytes" in problem["summary"]

    call(rest, "POST", f"{letters}/discardDeadLetters")
    assert diagnose(rest) == []


def test_subscription_left_by_a_namespace_consumer_is_named(rest, monkeypatch):
    monkeypatch.setattr("scalable.domain.diagnosis.problems.RESTART_WAIT_SECONDS", 0)
    letters = f"{ORDERS}-mail-DLQ"
    for topic, names in ((ORDERS, ["archive", "mail"]), (letters, ["archive", "mail", "support"])):
        call(rest, "PUT", topic)
        for name in names:
            call(rest, "PUT", f"{topic}/subscriptions/{name}")

    (problem,) = diagnose(rest)
    assert (problem["topic"], problem["subscription"]) == (f"{PATH}/orders-mail-DLQ", "archive")
    assert problem["details"]["cause"] == "left_subscription"

    call(rest, "DELETE", f"{letters}/subscriptions/archive")
    assert diagnose(rest) == []


def test_replication_does_not_handle_dead_letters(rest: Rest) -> None:
    fill(rest, f"{ORDERS}-mail-DLQ", 3)
    letters = topics.read(TopicName.resolve(f"{PATH}/orders-mail-DLQ"))
    add_link(letters)
    store = SegmentKey(letters.incarnation, 0)
    get_storage().skip_to(store, subscription=f"{SUBSCRIPTION_PREFIX}west", position=3)
    assert [each["details"]["messages"] for each in diagnose(rest)] == [3]


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("scope", "limit", "cause"),
    [
        (ORDERS, "storageBytes", "storage"),
        (ORDERS, "backlogBytes", "backlog"),
        (SETTINGS, "totalStorageBytes", "total_storage"),
    ],
)
def test_quota_warns_at_its_threshold_and_is_critical_when_it_rejects(
    rest: Rest, scope: str, limit: str, cause: str
) -> None:
    apply(change("", "lagThreshold", -1), change("", "quotaThreshold", 40))
    fill(rest, ORDERS, 10, subscription="billing")
    size_bytes = rest.json(f"{ORDERS}/quota")["usage"]["storageBytes"]
    for factor, expected in ((1, ["critical"]), (2, ["warning"]), (3, [])):
        call(rest, "POST", f"{scope}/quota", {limit: factor * size_bytes})
        found = diagnose(rest)
        assert [(each["details"]["cause"], each["severity"]) for each in found] == [
            (cause, s) for s in expected
        ]
        assert rest.json(f"{ORDERS}/quota")["blockedBy"] == ([cause] if factor == 1 else [])


@pytest.mark.nightly
@pytest.mark.slow
def test_dropping_unacknowledged_messages_is_a_problem_below_the_limit(rest: Rest) -> None:
    apply(change("", "lagThreshold", -1))
    for number in range(20):
        fill(rest, ORDERS, 1, subscription="" if number else "billing")
    size_bytes = rest.json(f"{ORDERS}/quota")["usage"]["storageBytes"]
    call(rest, "POST", f"{ORDERS}/quota", {"backlogBytes": size_bytes, "action": "drop_oldest"})
    quotas.sweep_quotas(seconds=60)
    assert causes(rest) == ["dropping"]
    call(rest, "POST", f"{ORDERS}/subscriptions/billing/skip-all")
    assert causes(rest) == []


@pytest.mark.nightly
@pytest.mark.slow
def test_replication_reports_its_worst_fault(rest: Rest) -> None:
    call(rest, "PUT", ORDERS)
    link_id = add_link(topics.read(TopicName.resolve(f"{PATH}/orders")))
    ReplicationLink.objects.update(lag_seconds=60)
    assert causes(rest) == ["lag"]
    ReplicationLink.objects.update(paused=True)
    assert causes(rest) == []
    record_gap(link_id, GapCause.DROPPED, messages=7, detail="Dropped.")
    assert [each["summary"] for each in diagnose(rest)] == [
        "Replication to west has a gap of up to 7 messages."
    ]
    ReplicationLink.objects.update(paused=False, state="stopped")
    assert causes(rest) == ["stopped"]


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize("limit", ["segments", "cursors"])
def test_limit_warns_before_it_refuses_a_split_and_names_what_keeps_segments(rest: Rest, limit: str) -> None:
    def keepers() -> list[tuple[str, str | None]]:
        found = [each["details"] for each in diagnose(rest) if each["topic"]]
        return [(each["keptBy"], each["subscription"]) for each in found]

    apply(change("", "lagThreshold", -1))
    fill(rest, ORDERS, 1, subscription="billing")
    topic = topics.read(TopicName.resolve(f"{PATH}/orders"))
    set_retention(topic, 3_600)
    call(
        rest,
        "POST",
        f"{ORDERS}/messages",
        [{"value": "late", "deliverAtMs": topic.created_at_ms + 86_400_000}],
    )
    call(rest, "POST", f"{SETTINGS}/limits", {limit: 10})
    assert causes(rest) == []
    complete_operation(rest, f"{ORDERS}/split/0", {"boundaries": [10, 20, 30, 40, 50, 60]})
    assert keepers() == [("retention", None)]
    set_retention(topic, 0)
    assert keepers() == [("subscription", "billing")]
    call(rest, "POST", f"{ORDERS}/subscriptions/billing/skip-all")
    assert keepers() == [("job", None)]

    call(rest, "POST", f"{SETTINGS}/limits", {limit: 11})
    assert causes(rest) == []
    call(rest, "PUT", f"{NAMESPACE}/other")
    call(rest, "POST", f"{NAMESPACE}/other/permissions/vera", ["lookup"])
    complete_operation(rest, f"{ORDERS}/split/7")
    diagnose(rest)
    (problem,) = Rest("vera").json(PROBLEMS)["problems"]
    assert (problem["resource"], problem["details"]) == (PATH, {"cause": limit})


def test_callers_see_only_the_problems_of_their_topics(rest: Rest) -> None:
    for name in ("orders", "hidden"):
        fill(rest, f"{NAMESPACE}/{name}", 1, subscription="billing")
    age_messages(3_600)
    call(rest, "POST", f"{SETTINGS}/quota", {"totalStorageBytes": 1})
    call(rest, "POST", f"{ORDERS}/permissions/vera", ["lookup"])
    assert len(diagnose(rest)) == 3
    assert [each["resource"] for each in Rest("vera").json(PROBLEMS)["problems"]] == [PATH, f"{PATH}/orders"]
    assert Rest("vera").json(f"{PROBLEMS}?topic={PATH}/hidden")["total"] == 0
    assert Rest("nobody").json(PROBLEMS)["total"] == 0

    Heartbeat.objects.filter(kind="worker").update(seen_at=database_now() - timedelta(minutes=1))
    (concealed,) = Rest("nobody").json(PROBLEMS)["problems"]
    assert "worker" not in str(concealed)
    pages = [rest.json(f"{PROBLEMS}?limit=3&offset={offset}") for offset in (0, 3)]
    assert [each["kind"] for page in pages for each in page["problems"]] == ["service", "quota", "lag", "lag"]
    assert rest.json(f"{PROBLEMS}?kind=lag")["total"] == 2


def test_failed_celery_is_reported_without_a_run_and_nothing_looks_healthy(
    rest: Rest, announced: Announced
) -> None:
    fill(rest, ORDERS, 1, subscription="billing")
    earlier = database_now() - timedelta(minutes=1)
    Heartbeat.objects.filter(kind="beat").update(seen_at=earlier)
    Schedule.objects.update(last_run_at=earlier)
    found = rest.json(PROBLEMS)
    assert (found["status"], found["stale"]) == ("critical", True)
    assert [each["summary"] for each in found["problems"]] == ["Celery beat is stalled."]
    assert rest.json("/admin/v2/scalable-topics")["topics"][0]["status"] == "unknown"
    assert subscription_row(rest)[0] == "unknown"
    for _ in range(2):
        runs.diagnose_services_if_stale()
    assert announced() == [("started", rest.json(PROBLEMS)["problems"][0]["id"])]


def test_paused_diagnosis_is_a_problem(rest: Rest) -> None:
    assert rest.json(PROBLEMS)["status"] == "healthy"
    call(rest, "POST", f"/admin/v2/schedules/{cluster.DIAGNOSIS_TASK}/pause")
    found = rest.json(PROBLEMS)
    assert (found["stale"], found["problems"][0]["summary"]) == (True, "The diagnosis of topics is paused.")

    call(rest, "POST", f"/admin/v2/schedules/{cluster.DIAGNOSIS_TASK}/resume")
    assert rest.json(PROBLEMS)["status"] == "healthy"


def test_any_paused_task_is_a_problem_until_it_is_resumed(rest: Rest) -> None:
    cluster.publish_schedule([ScheduleEntry(name, "", 10, 10) for name in (*TASKS, "sweep")])
    call(rest, "POST", "/admin/v2/schedules/sweep/pause")
    assert [problem["summary"] for problem in diagnose(rest)] == ["The periodic task sweep is paused."]

    call(rest, "POST", "/admin/v2/schedules/sweep/resume")
    assert diagnose(rest) == []


def test_starting_service_is_no_problem_until_its_time_is_up(rest: Rest) -> None:
    now = database_now()
    Node.objects.create(id=uuid.uuid4(), url="node", started_at=now, heartbeat_at=now + timedelta(hours=1))
    LoadWatermark.objects.update(watermark=now - timedelta(days=1))
    assert diagnose(rest) == []
    assert (
        rest.json(PROBLEMS)["status"]
        == rest.json("/admin/v2/scalable-cluster/health")["status"]
        == "starting"
    )
    Node.objects.update(started_at=now - timedelta(minutes=5))
    assert causes(rest) == ["spark"]


@pytest.mark.nightly
@pytest.mark.parametrize("survivor", ["node", "beat", None])
def test_dead_service_is_starting_only_after_a_full_stop(rest: Rest, survivor: str | None) -> None:
    def start_node(url: str) -> None:
        cluster.detect_cluster_start()
        register_node(node_id=uuid.uuid4(), url=url)
        Node.objects.update(heartbeat_at=now + timedelta(hours=1))

    now = database_now()
    start_node("oldest")
    cluster.record_start("beat", "beat")
    for model in (Node, Process):
        model.objects.update(started_at=now - timedelta(days=2))
    LoadWatermark.objects.update(watermark=now - timedelta(days=1))
    assert causes(rest) == ["spark"]

    if survivor != "beat":
        cluster.record_stop("beat", "beat")
    if survivor == "node":
        start_node("new")
    Node.objects.filter(url="oldest").delete()
    start_node("oldest")

    assert causes(rest) == (["spark"] if survivor else [])


def test_number_of_queries_does_not_grow_with_the_problems(rest: Rest) -> None:
    call(rest, "POST", f"{SETTINGS}/quota", {"backlogBytes": 1})
    counts = []
    for names in ("a", "bcde"):
        for name in names:
            fill(rest, f"{NAMESPACE}/{name}-DLQ", 1, subscription="billing")
        age_messages(3_600)
        collect_stats()
        with CaptureQueriesContext(connection) as queries:
            runs.diagnose()
        counts.append(sum(each["sql"].lstrip().startswith("SELECT") for each in queries))
    assert rest.json(PROBLEMS)["total"] == 15
    assert counts[1] <= counts[0]
