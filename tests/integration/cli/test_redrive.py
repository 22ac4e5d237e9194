"""Redriving dead letters through the CLI, the SDK and REST."""

import random
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from io import StringIO
from itertools import count as count_from
from typing import Any
from unittest.mock import patch
from urllib.parse import urlencode

import pytest

from scalable.client import Admin, QueueConsumer
from scalable.db.prepared import execute
from scalable.domain.errors import BatchInvalid
from scalable.domain.names import TopicName
from scalable.domain.schemas import Schema, SchemaType
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.metadata.subscriptions import get_incarnation
from scalable.models import AuditEvent
from scalable.services import message_ttl
from scalable.services.decoding import Scan
from scalable.services.messages import failure_reasons
from scalable.services.messages import redrive as redrive_service
from scalable.services.messages.publish import NewMessage, publish
from scalable.services.messages.redrive import redrive
from scalable.services.schemas.registry import register_schema
from scalable.services.subscriptions.lifecycle import create_subscription
from scalable.services.topics.lifecycle import create_topic
from scalable.wire.records.batch import Record
from scalable.wire.records.header import BatchAttributes
from tests.support.cli import Command
from tests.support.processes import LiveNode
from tests.support.rest.client import NAMESPACE, Rest
from tests.support.waiting import TIMEOUT_SECONDS, wait_until

JOBS, DEAD = TopicName.resolve("jobs"), TopicName.resolve("jobs-s-DLQ")
PATH = f"{NAMESPACE}/jobs/subscriptions/s"


@pytest.fixture(autouse=True)
def topics(transactional_db: None) -> None:
    for name in (JOBS, DEAD):
        create_topic(name=name, initial_segments=2, properties={}, actor="test")
    create_subscription(name=JOBS, subscription="s", kind=SubscriptionType.QUEUE, roles=["both"])


def add_dead_letters(keys: Iterable[int], subscription: str = "s") -> None:
    properties = {"a": "b", "original-topic": str(JOBS), "original-subscription": subscription}
    records = [Record(str(key), b"job", event_time_ms=5, properties=properties) for key in keys]
    publish(name=DEAD, messages=[NewMessage(record) for record in records])


@pytest.mark.slow
def test_concurrent_redrives_publish_each_dead_letter_once(live_node: LiveNode) -> None:
    add_dead_letters(range(100, 105), "other")
    add_dead_letters(range(30))
    with Admin(live_node.url, live_node.admin_token) as admin, ThreadPoolExecutor(4) as pool:
        counts = list(pool.map(lambda _: admin.redrive(JOBS, "s", max_messages=4)["redriven"], range(10)))
        messages = admin.peek(JOBS, "s", count=100)
    assert (sum(counts), max(counts)) == (30, 4)
    assert sorted(int(each["key"] or "") for each in messages) == list(range(30))
    assert all((each["properties"], each["eventTimeMs"]) == ({"a": "b"}, 5) for each in messages)


@pytest.mark.nightly
def test_redrive_restores_the_producer_and_schema_version(live_node: LiveNode) -> None:
    first, second = Schema(SchemaType.JSON, b'"bytes"'), Schema(SchemaType.JSON, b'"string"')
    for topic, schema in ((JOBS, first), (JOBS, second), (DEAD, second)):
        register_schema(topic=topic, schema=schema, role="test")
    publish(name=DEAD, messages=[NewMessage(Record("pulsar", b""), attributes=BatchAttributes("dlq", 0))])
    publish(name=JOBS, messages=[NewMessage(Record("sdk", b""), attributes=BatchAttributes("till", 0))])
    url, token = live_node.url, live_node.admin_token
    with Admin(url, token) as admin:
        with QueueConsumer(url, JOBS, "s", token, max_deliveries=1) as consumer:
            consumer.negative_acknowledge(consumer.receive(timeout_seconds=TIMEOUT_SECONDS))
            wait_until(lambda: len(admin.browse_messages(DEAD)["messages"]) > 1)

        admin.redrive(JOBS, "s")

        messages = admin.browse_messages(JOBS)["messages"]
    labels = [(each["key"], each["producerName"], each["schemaVersion"]) for each in messages]
    assert set(labels) == {("pulsar", "dlq", 1), ("sdk", "till", 0)}
    assert len(labels) >= 3


def test_new_dead_letters_wait_for_the_next_redrive(live_node: LiveNode, command: Command) -> None:
    add_dead_letters(range(1_001))
    with Admin(live_node.url, live_node.admin_token) as admin:
        assert admin.redrive(JOBS, "s", on_progress=lambda _: add_dead_letters([0]))["redriven"] == 1_001
    assert (
        "1 redriven, 1 remaining" in command("subscriptions", "redrive", str(JOBS), "-s", "s", "-n", "1").err
    )


@pytest.mark.nightly
@pytest.mark.parametrize("selected", [[], ["-m", "0:0"]])
def test_option_delivers_to_all_subscriptions(command: Command, selected: list[str]) -> None:
    create_subscription(name=JOBS, subscription="other", kind=SubscriptionType.STREAM)
    add_dead_letters(range(8))

    command("subscriptions", "redrive", str(JOBS), "-s", "s", "--all-subscriptions", *selected)

    assert Rest().json(f"{NAMESPACE}/jobs/subscriptions/other")["msgBacklog"] == (1 if selected else 8)


def test_failed_redrive_changes_nothing() -> None:
    add_dead_letters(range(3))
    redrive(name=JOBS, subscription="s", dead_letter_topic=DEAD, max_messages=1)
    with patch("scalable.services.audit.record", side_effect=RuntimeError), pytest.raises(RuntimeError):
        redrive(name=JOBS, subscription="s", dead_letter_topic=DEAD)
    assert redrive(name=JOBS, subscription="s", dead_letter_topic=DEAD).redriven == 2
    assert Rest().json(PATH)["msgBacklog"] == 3


def test_redrive_needs_both_permissions_and_is_audited() -> None:
    add_dead_letters([1])
    for topic, action in ((JOBS, "produce"), (DEAD, "consume")):
        for role in (action, "both"):
            Rest().call("POST", f"{NAMESPACE}/{topic.name}/permissions/{role}", [action])
        assert Rest(action).error("POST", f"{PATH}/redrive") == (403, "forbidden")
    assert Rest("both").call("POST", f"{PATH}/redrive").json()["redriven"] == 1
    assert AuditEvent.objects.get(action="subscription.redrive", outcome="done").actor == "both"


def test_redrive_continues_after_a_corrupt_batch_is_skipped(command: Command) -> None:
    for _ in range(2):
        add_dead_letters([1])
    ((segment_id,),) = execute(
        "UPDATE segment_batch b SET payload = 'junk' FROM segment_log l"
        " WHERE l.log_id = b.log_id AND incarnation = %s AND base_offset = 0 RETURNING segment_id",
        [get_incarnation(DEAD)],
    )
    with pytest.raises(BatchInvalid, match=f"skip-corrupt TOPIC {segment_id} 0"):
        redrive(name=JOBS, subscription="s", dead_letter_topic=DEAD)
    command("messages", "skip-corrupt", str(DEAD), str(segment_id), "0", "--yes")
    assert redrive(name=JOBS, subscription="s", dead_letter_topic=DEAD).redriven == 1


def stored(topic: TopicName) -> list[Any]:
    messages: list[Any] = Rest().json(f"{NAMESPACE}/{topic.name}/messages?count=1000")["messages"]
    return messages


def stored_keys(topic: TopicName) -> list[int]:
    return sorted(int(each["key"]) for each in stored(topic))


def selection(*letters: Any) -> dict[str, Any]:
    return {"messages": [{"segmentId": each["segmentId"], "offset": each["offset"]} for each in letters]}


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("seed", range(4))
def test_selected_and_bulk_redrives_publish_each_dead_letter_once(seed: int) -> None:
    chance, rest, done = random.Random(seed), Rest(), 0
    for first in range(0, 40, 8):
        add_dead_letters(range(first, first + 8))
    letters = stored(DEAD)
    for _ in range(4):
        chosen = chance.sample(letters, 5)
        result = rest.call("POST", f"{PATH}/redriveSelected", selection(*chosen)).json()
        assert (result["redriven"] + result["skipped"], result["remaining"]) == (5, 0)
        assert {int(each["key"]) for each in chosen} <= set(stored_keys(JOBS))
        bulk = redrive(name=JOBS, subscription="s", dead_letter_topic=DEAD, max_messages=chance.randint(1, 6))
        done += result["redriven"] + bulk.redriven
        assert (len(stored(JOBS)), bulk.remaining) == (done, 40 - done)
    assert redrive(name=JOBS, subscription="s", dead_letter_topic=DEAD).remaining == 0
    assert stored_keys(JOBS) == list(range(40))


@pytest.mark.parametrize("loser", ["bulk", "selected"])
def test_redrive_that_is_overtaken_reads_again(loser: str) -> None:
    add_dead_letters(range(10))
    last = stored(DEAD)[-1]
    chosen = {redrive_service.LetterId(last["segmentId"], last["offset"]): None}
    route: dict[str, Any] = {"name": JOBS, "subscription": "s", "dead_letter_topic": DEAD}
    calls = {
        "bulk": partial(redrive, **route),
        "selected": partial(redrive_service.redrive_selected, **route, selection=chosen),
    }
    slow = calls.pop(loser)

    def overtake(**arguments: Any) -> Any:
        if calls:
            calls.popitem()[1]()
        return publish(**arguments)

    with patch.object(redrive_service, "publish", overtake):
        assert slow().redriven == (9 if loser == "bulk" else 0)
    assert stored_keys(JOBS) == list(range(10))


@pytest.mark.parametrize(("rival_messages", "redriven"), [(3, 5), (8, 2)], ids=["part", "whole page"])
def test_overtaken_redrive_does_not_read_a_full_page_again(rival_messages, redriven, monkeypatch):
    add_dead_letters(range(20))
    route = {"name": JOBS, "subscription": "s", "dead_letter_topic": DEAD}
    rivals = [partial(redrive, **route, max_messages=rival_messages)]
    monkeypatch.setattr(redrive_service, "CATCH_UP_MESSAGES", 2)

    def overtake(**arguments):
        if rivals:
            rivals.pop()()
        return publish(**arguments)

    with patch.object(redrive_service, "publish", overtake):
        assert redrive(**route, max_messages=8).redriven == redriven

    redrive(**route)
    assert stored_keys(JOBS) == list(range(20))


def test_redrive_that_keeps_losing_is_refused_and_can_be_repeated():
    add_dead_letters(range(3))
    send = partial(Rest().call, "POST", f"{PATH}/redrive", Idempotency_Key="again")

    with patch.object(redrive_service._Bulk, "_is_current", return_value=False):
        refusal = send()

    assert (refusal.status_code, refusal.json()["code"]) == (429, "redrive_running")
    assert send().json()["redriven"] == 3


def test_successor_gets_each_dead_letter_of_a_deleted_subscription_once(command: Command) -> None:
    create_subscription(name=JOBS, subscription="green", kind=SubscriptionType.QUEUE, roles=["new"])
    for topic, action in ((JOBS, "produce"), (DEAD, "consume")):
        Rest().call("POST", f"{NAMESPACE}/{topic.name}/permissions/new", [action])
    add_dead_letters(range(4))
    add_dead_letters([9], "other")
    green = f"{NAMESPACE}/jobs/subscriptions/green"
    assert Rest("new").error("POST", f"{green}/redrive?fromSubscription=s") == (403, "subscription_forbidden")

    first = next(letter for letter in stored(DEAD) if letter["key"] == "0")
    Rest().call("POST", f"{PATH}/redriveSelected", selection(first))
    Rest().call("DELETE", f"{PATH}?force=true")
    assert Rest("new").call("POST", f"{green}/redrive?fromSubscription=s").json()["redriven"] == 3

    add_dead_letters([4])
    arguments = ("subscriptions", "redrive", str(JOBS), "-s", "green", "--from-subscription", "s")
    assert [command(*arguments, "-o", "json").body["redriven"] for _ in range(2)] == [1, 0]
    assert Rest().json(green)["msgBacklog"] == 4


def test_invalid_selection_changes_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    for subscription in ("s", "other", "s", "s"):
        add_dead_letters([1], subscription)
    first, foreign, _, last = stored(DEAD)
    monkeypatch.setattr(redrive_service, "MAX_BATCHES_PASSED", 2)
    for bad in (foreign, {**first, "offset": 9}, {**first, "segmentId": 9}, last):
        assert Rest().error("POST", f"{PATH}/redriveSelected", selection(first, bad)) == (
            400,
            "invalid_parameter",
        )
    for body in (
        selection(),
        selection(first, first),
        {"messages": [{"segmentId": 0, "offset": 0, "edited": {"value": "", "valueBase64": ""}}]},
    ):
        assert Rest().error("POST", f"{PATH}/redriveSelected", body) == (400, "malformed_body")
    Rest().call("POST", f"{NAMESPACE}/jobs/permissions/both", ["produce"])
    assert Rest("both").error("POST", f"{PATH}/redriveSelected", selection(first)) == (403, "forbidden")
    assert stored(JOBS) == []
    assert redrive(name=JOBS, subscription="s", dead_letter_topic=DEAD)[:3] == (3, 1, 0)


def test_bounded_selected_redrive_continues(monkeypatch: pytest.MonkeyPatch) -> None:
    for key in range(3):
        add_dead_letters([key])
    monkeypatch.setattr(redrive_service, "Scan", partial(Scan, cpu_seconds=0))
    body = selection(*stored(DEAD))
    results = [Rest().call("POST", f"{PATH}/redriveSelected", body).json() for _ in range(3)]
    assert [(each["redriven"], each["remaining"]) for each in results] == [(1, 2), (1, 1), (1, 0)]
    assert stored_keys(JOBS) == [0, 1, 2]


def test_redrive_includes_a_dead_letter_that_a_trim_has_kept() -> None:
    create_subscription(name=DEAD, subscription="review", kind=SubscriptionType.QUEUE)
    publish(name=DEAD, messages=[NewMessage(Record("1", b"kept"), deliver_at_ms=4_000_000_000_000)])
    add_dead_letters([1])
    Rest().call("POST", f"{NAMESPACE}/{DEAD.name}/quota", {"messageTtlSeconds": 60})
    execute("UPDATE segment_batch SET appended_at = appended_at - interval '1 hour'", [])
    message_ttl.expire_messages(get_incarnation(DEAD))
    add_dead_letters([1])
    assert redrive(name=JOBS, subscription="s", dead_letter_topic=DEAD)[:3] == (2, 0, 0)
    assert [each["value"] for each in stored(JOBS)] == ["kept", "job"]


@pytest.mark.nightly
def test_edited_copy_takes_the_place_of_its_dead_letter(command: Command) -> None:
    add_dead_letters([1, 1, 1])
    ids = [f"{each['segmentId']}:{each['offset']}" for each in stored(DEAD)]
    arguments = ("subscriptions", "redrive", str(JOBS), "-s", "s", "-o", "json")
    assert command(*arguments, "--value", "fixed").status == 2
    for redriven in (1, 0):
        assert command(*arguments, "-m", ids[1], "--value", "fixed", "-p", "c=d").body["redriven"] == redriven
    assert command(*arguments, "-m", ids[1], "-m", ids[2]).body == {
        "redriven": 1,
        "skipped": 1,
        "remaining": 0,
    }
    assert command(*arguments).body["redriven"] == 1
    assert [(each["value"], each["properties"], each["eventTimeMs"]) for each in stored(JOBS)] == [
        ("fixed", {"a": "b", "c": "d"}, 5),
        *[("job", {"a": "b"}, 5)] * 2,
    ]
    events = AuditEvent.objects.filter(action="subscription.redrive", outcome="done")
    assert events.filter(after__edited=[ids[1]]).exists()


TIMEOUT = "TimeoutError: order *"


def fail(key: int, reason: str, subscription: str = "s") -> None:
    origin = {"original-topic": str(JOBS), "original-subscription": subscription}
    record = Record(str(key), b"job", properties={**origin, "failure-reason": reason})
    publish(name=DEAD, messages=[NewMessage(record)])


def count_reasons() -> list[tuple[str, int, int]]:
    reasons = Rest().json(f"{NAMESPACE}/{DEAD.name}/failureReasons")["reasons"]
    return [(count["reason"], count["messages"], count["redriven"]) for count in reasons]


@pytest.mark.nightly
def test_discard_command_needs_a_confirmation(command: Command, monkeypatch: pytest.MonkeyPatch) -> None:
    for key in range(3):
        fail(key, f"TimeoutError: order {key}" if key else "KeyError")
    arguments = ("messages", "discard", str(DEAD), "-o", "json")

    monkeypatch.setattr("sys.stdin", StringIO())
    assert command(*arguments).status != 0
    assert command(*arguments, "--preview").body["discarded"] == 3
    assert command(*arguments, "--reason", TIMEOUT, "--yes").body["discarded"] == 2
    assert command(*arguments, "--yes").body["discarded"] == 1


@pytest.mark.nightly
@pytest.mark.parametrize(("options", "exported"), [((), 0), (("--all-subscriptions",), 2)])
def test_export_has_only_the_copies_for_all_subscriptions(command, options, exported):
    add_dead_letters([1, 2])
    assert command("subscriptions", "redrive", str(JOBS), "-s", "s", *options).status == 0

    result = command("messages", "export", str(JOBS))

    assert (result.status, len(result.out.splitlines())) == (0, exported)
    assert ("redriven for one subscription: 2" in result.err) == (not exported)
    assert len(command("consume", str(JOBS), "--idle", "0.2s").out.splitlines()) == exported


@pytest.mark.nightly
def test_redrive_by_reason_leaves_the_other_dead_letters(command: Command) -> None:
    for key in range(7):
        fail(key, "KeyError: 'price'" if key % 2 else f"TimeoutError: order {key}")
    fail(7, "TimeoutError: order 7", "other")
    of_pulsar = Record("8", b"job", properties={"REAL_TOPIC": "persistent://public/default/jobs"})
    publish(name=DEAD, messages=[NewMessage(of_pulsar)])
    arguments = ("subscriptions", "redrive", str(JOBS), "-s", "s", "-o", "json", "--reason")

    assert command(*arguments, TIMEOUT, "--preview").body == {"redriven": 4, "skipped": 1}
    assert stored(JOBS) == []
    for redriven in (4, 0):
        assert command(*arguments, TIMEOUT).body == {"redriven": redriven, "skipped": 1}
    assert stored_keys(JOBS) == [0, 2, 4, 6]
    assert count_reasons() == [(TIMEOUT, 5, 4), ("KeyError: 'price'", 3, 0), ("(no reason)", 1, 0)]

    assert command(*arguments, "(no reason)").body["redriven"] == 1
    assert redrive(name=JOBS, subscription="s", dead_letter_topic=DEAD).redriven == 3
    assert stored_keys(JOBS) == [0, 1, 2, 3, 4, 5, 6, 8]

    # The last redrive has passed the other subscription's dead letter, but has not published it.
    rows = command("messages", "reasons", str(DEAD), "-o", "json").body
    assert [(row["messages"], row["redriven"]) for row in rows] == [(5, 4), (3, 3), (1, 1)]
    assert len(command("messages", "search", str(DEAD), "--reason", TIMEOUT).out.splitlines()) == 5


def test_bounded_redrive_by_reason_continues_up_to_its_start(monkeypatch: pytest.MonkeyPatch) -> None:
    for key in range(9):
        fail(key, "KeyError" if key % 3 == 0 else f"TimeoutError: order {key}")
    monkeypatch.setattr(redrive_service, "MAX_MESSAGES", 2)
    monkeypatch.setattr(redrive_service, "Scan", partial(Scan, cpu_seconds=0))
    query: dict[str, Any] = {"reason": TIMEOUT}

    counts = []
    for key in range(100, 110):
        result = Rest().call("POST", f"{PATH}/redriveByReason?{urlencode(query)}").json()
        counts.append(result["redriven"])
        if not result["remaining"]:
            break
        query |= {name: result[name] for name in ("beforeMs", "cursor") if result[name]}
        fail(key, "TimeoutError: order 1")

    assert (result["remaining"], counts) == (0, [1] * 6)
    assert stored_keys(JOBS) == [1, 2, 4, 5, 7, 8]


def test_reasons_are_counted_in_pages_from_the_newest(monkeypatch: pytest.MonkeyPatch) -> None:
    for key in range(3):
        fail(1, f"TimeoutError: order {key}")
    monkeypatch.setattr(failure_reasons, "MAX_MESSAGES", 2)
    path = f"{NAMESPACE}/{DEAD.name}/failureReasons"

    first = Rest().json(path)
    second = Rest().json(f"{path}?cursor={first['cursor']}")

    pages = [(page["reasons"][0]["messages"], page["remaining"]) for page in (first, second)]
    assert pages == [(2, 1), (1, 0)]
    assert first["reasons"][0]["newest"]["reason"] == "TimeoutError: order 2"


def test_costly_reasons_end_a_page_within_a_batch(monkeypatch: pytest.MonkeyPatch) -> None:
    add_dead_letters([1, 1, 1])
    clock = count_from(0, 0.6 * failure_reasons.GROUPING_CPU_SECONDS)
    monkeypatch.setattr(failure_reasons, "thread_time", partial(next, clock))
    path = f"{NAMESPACE}/{DEAD.name}/failureReasons"

    first = Rest().json(path)
    second = Rest().json(f"{path}?cursor={first['cursor']}")

    pages = [(page["reasons"][0]["messages"], page["remaining"]) for page in (first, second)]
    assert pages == [(2, 1), (1, 0)]
