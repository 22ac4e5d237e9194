"""Tests of the demo's data sets, pacing and delivery checks."""

import asyncio
import json
import time
from dataclasses import replace
from pathlib import Path

import pytest

from launch.data_directory import RunningServices, exclusive_lock
from launch.demo import DEFAULT_EVENTS, main, parse
from launch.demo.ownership import TopicKept, require_replaceable
from launch.demo.plan import MAX_CONSUMERS, MIN_SPLITS, SMALL_RUN_EVENTS, Plan, plan_for
from launch.demo.report import find_problems, pluralize, summarize
from launch.demo.runner import Demo
from launch.demo.streams import (
    STREAMS,
    TOTAL_FLIGHTS,
    TOTAL_OBSERVATIONS,
    Event,
    Stream,
    read_flights,
    read_weather,
)
from launch.processes.process import LaunchError
from scalable.cli.smoke.audit import Audit
from scalable.cli.smoke.observer import ScalingStats
from scalable.client import Admin, AsyncAdmin, Producer
from scalable.domain.autoscale.policy import parse_override, resolve, violations
from scalable.domain.errors import TopicNotFound
from scalable.domain.keyspace import key_hash, segment_hash
from scalable.domain.names import TopicName
from scalable.domain.topics import Layout
from tests.support.client.topic_reader import stored_records
from tests.support.processes import LiveNode

FIRST_DEPARTURE_MS = 1_357_035_300_000  # 1 January 2013, 05:15 in New York


@pytest.mark.nightly
def test_flights_are_ordered_and_keyed_by_tail_number() -> None:
    flights = list(read_flights(3_000))
    rows = [json.loads(flight.value) for flight in flights]
    order = [
        (
            row["year"],
            row["month"],
            row["day"],
            row["sched_dep_time"],
            row["carrier"],
            row["flight"],
            row["origin"],
        )
        for row in rows
    ]
    assert order == sorted(set(order))
    times_ms = [flight.time_ms for flight in flights]
    assert times_ms == sorted(times_ms)
    assert times_ms[0] == FIRST_DEPARTURE_MS
    assert [row["number"] for row in rows] == list(range(3_000))
    assert all(flight.key == row["tailnum"] for flight, row in zip(flights, rows, strict=True))
    assert any(flight.key is None for flight in flights)


def list_subscription_names(admin: Admin, topic: TopicName) -> list[str]:
    """Return the subscription names, or an empty list if the topic does not exist yet."""
    try:
        return [str(each["name"]) for each in admin.list_subscriptions(topic)]
    except TopicNotFound:
        return []


@pytest.mark.nightly
async def test_concurrent_demo_on_same_topic_is_rejected(live_node: LiveNode, tmp_path: Path) -> None:
    services = RunningServices((live_node.url,), tmp_path, live_node.admin_token, "")
    first, topic = Demo(plan_for(1_000), services), STREAMS["flights"].topic
    running = asyncio.create_task(first.run())
    with Admin(live_node.url, live_node.admin_token) as admin:
        while "demo" not in await asyncio.to_thread(list_subscription_names, admin, topic):
            assert not running.done()
        before = admin.get_topic(topic)["incarnation"]
        with pytest.raises(LaunchError, match="is already running") as caught:
            await Demo(plan_for(1_000), services).run()
        assert "--stream" in str(caught.value.hint)
        assert admin.get_topic(topic)["incarnation"] == before
        while not (stored := await asyncio.to_thread(stored_records, admin, str(topic))):
            assert not running.done()
            await asyncio.sleep(0.1)
        assert stored[0].event_time_ms == FIRST_DEPARTURE_MS
        assert not running.done()
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)


def test_demo_that_fails_to_start_prints_no_table(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    services = RunningServices(("http://127.0.0.1:1",), tmp_path, "", "")
    with exclusive_lock(tmp_path / "demo-flights.lock", "another", ""):
        assert main(["--events", "1000"], services) == 1
    output = capsys.readouterr()
    assert "lost" not in output.out
    assert output.err.startswith("error: a demo with topic://public/default/flights is already running; wait")


async def test_demo_does_not_replace_user_topic(live_node: LiveNode, tmp_path: Path) -> None:
    topic = STREAMS["flights"].topic
    services = RunningServices((live_node.url,), tmp_path, live_node.admin_token, "")
    with Admin(live_node.url, live_node.admin_token) as admin:
        admin.create_topic(topic, properties={"owner": "me"})
        before = admin.get_topic(topic)["incarnation"]
        with pytest.raises(LaunchError, match=str(topic)):
            await Demo(plan_for(1_000), services).run()
        assert admin.get_topic(topic)["incarnation"] == before


def test_demo_replaces_its_topic_only_until_the_user_adds_to_it(
    live_node: LiveNode, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    events = [Event(number=number, key="k", value=b'{"number": %d}' % number, time_ms=1) for number in (0, 1)]
    stream = replace(STREAMS["flights"], read=lambda count: iter(events[:count]))
    topic = stream.topic
    services = RunningServices((live_node.url,), tmp_path, live_node.admin_token, "")
    demo = Demo(plan_for(1_000, stream), services)

    def publish(*values: bytes) -> None:
        with Producer(live_node.url, topic, live_node.admin_token) as producer:
            producer.send_batch([("k", value) for value in values])

    with Admin(live_node.url, live_node.admin_token) as admin:
        demo._recreate_topic()
        publish(events[0].value, events[1].value)
        admin.create_subscription(topic, "tried")
        admin.delete_subscription(topic, "tried", force=True)
        require_replaceable(admin, stream)

        additions = [
            ("subscription mine", lambda: admin.create_subscription(topic, "mine")),
            ("retention", lambda: admin.set_retention(topic, -1)),
            ("policy", lambda: admin.set_policy(topic, {**demo.plan.policy, "splitMsgRateInThreshold": 9e3})),
            ("a change", lambda: admin.grant_on_topic(topic, "reader", ["consume"])),
            ("messages", lambda: publish(b"mine")),
            ("messages", lambda: publish(b'{"number": 1, "edited": true}')),
        ]
        for words, add in additions:
            admin.delete_topic(topic, force=True)
            demo._recreate_topic()
            add()
            with pytest.raises(TopicKept, match=words):
                demo._recreate_topic()

        monkeypatch.setitem(STREAMS, "flights", stream)
        assert main([], services, is_optional=True) == 0
        assert "Skipped the demo" in capsys.readouterr().out
        assert len(admin.browse_messages(topic)["messages"]) == 1


@pytest.mark.slow
@pytest.mark.nightly
def test_all_flights_can_be_read() -> None:
    keyless = sum(flight.key is None for flight in read_flights(TOTAL_FLIGHTS))
    assert keyless == 2_512
    with pytest.raises(StopIteration):
        next(read_flights(0))


@pytest.mark.nightly
@pytest.mark.slow
def test_weather_is_ordered_and_keyed_by_airport() -> None:
    rows = [(event.key, json.loads(event.value)) for event in read_weather(TOTAL_OBSERVATIONS)]
    assert [row["number"] for _, row in rows] == list(range(TOTAL_OBSERVATIONS))
    order = [(row["time_hour"], row["origin"]) for _, row in rows]
    assert order == sorted(order)
    assert {key for key, _ in rows} == {"EWR", "JFK", "LGA"}
    assert all(key == row["origin"] for key, row in rows)
    assert any(row["wind_gust"] is None for _, row in rows)
    assert any(isinstance(row["temp"], float) for _, row in rows)


def test_separating_airports_takes_three_splits() -> None:
    """The weather data has only three keys but must still cause the required number of splits."""
    layout, splits = Layout.initial(1, 0), 0
    hashes = [segment_hash(key_hash(airport)) for airport in ("EWR", "JFK", "LGA")]
    while hot := [each for each in layout.active if sum(each.hash_range.contains(at) for at in hashes) > 1]:
        layout, splits = layout.apply(layout.plan_split(hot[0].segment_id), 0), splits + 1
    assert splits >= MIN_SPLITS


@pytest.mark.parametrize(("name", "events"), [("flights", TOTAL_FLIGHTS + 1), ("weather", 26_116)])
def test_event_count_is_limited_by_data_set(name: str, events: int) -> None:
    for wrong in (events, 0):
        with pytest.raises(SystemExit):
            parse(["--stream", name, "--events", str(wrong)])
    assert parse(["--stream", name, "--events", str(events - 1)]).events == events - 1
    assert parse(["--stream", name]).events == min(DEFAULT_EVENTS, STREAMS[name].total)


@pytest.mark.parametrize("stream", STREAMS.values(), ids=list(STREAMS))
@pytest.mark.parametrize("events", [1, 100, SMALL_RUN_EVENTS, 20_000, 60_000, 100_000, TOTAL_FLIGHTS])
def test_rates_cross_policy_thresholds(events: int, stream: Stream) -> None:
    plan = plan_for(events, stream)
    policy = resolve(topic=parse_override(plan.policy)).policy
    assert not violations(policy)
    assert 0 <= plan.cold_events < events
    if plan.expects_scaling:
        assert stream.first_consumers < plan.hot_rate * plan.handler_seconds < MAX_CONSUMERS
        assert plan.warm_up_rate < policy.split_msg_rate_in_threshold
        assert plan.cold_rate / policy.min_segments < policy.merge_msg_rate_in_threshold / 2
        for _ in range(12):
            assert plan.hot_rate / 2 > policy.split_msg_rate_in_threshold, "two segments stay hot"
            plan = plan.slowed()
            policy = resolve(topic=parse_override(plan.policy)).policy
            assert not violations(policy)
        assert plan.hot_rate <= 12


@pytest.mark.nightly
async def test_demo_does_not_wait_for_a_forbidden_merge(
    live_node: LiveNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No worker runs, so the topic never splits. The test reports the load in place of Spark."""
    monkeypatch.setattr("launch.demo.plan.SMALL_RUN_EVENTS", 1)
    services = RunningServices((live_node.url,), tmp_path, live_node.admin_token, "")
    demo = Demo(Plan(events=20, hot_rate=1_000, cold_rate=1_000, cold_events=2), services)
    running = asyncio.create_task(demo.run())
    async with AsyncAdmin(live_node.url, live_node.system_token) as system:
        while not running.done():
            now_ms = time.time_ns() // 1_000_000
            progress = {"query": "rates", "queryId": "q", "batchId": now_ms, "durationMs": 1}
            await system.report_load_progress({"reporter": "test", "watermarkMs": now_ms, **progress})
            demo.observer.stats.load_reports.add(("0", 0))
            await asyncio.wait([running], timeout=0.5)
    await running
    problems = list(find_problems(demo, summarize(demo)))
    assert problems == ["splits is 0, expected at least 3", "merges is 0, expected at least 1"]


def audited(*numbers: int, key: str | None = "k", events: int = 3) -> Audit:
    audit = Audit(events)
    for number in numbers:
        audit.record_consumed(key, number)
    return audit


async def test_unsent_events_do_not_count_as_lost() -> None:
    services = RunningServices(
        urls=("http://127.0.0.1:1",), data_directory=Path(), admin_token="t", system_token="t"
    )
    demo = Demo(plan_for(60, STREAMS["flights"]), services)
    demo.sent = 3
    demo.audit.record_consumed("k", 0)
    assert summarize(demo)["lost"] == 2


async def test_backlog_that_never_cleared_fails_the_demo() -> None:
    demo = Demo(plan_for(DEFAULT_EVENTS), RunningServices(("http://127.0.0.1:1",), Path(), "t", "t"))
    assert any("backlog did not clear" in problem for problem in find_problems(demo, summarize(demo)))


def test_audit_detects_loss_duplicates_and_reordering() -> None:
    fine = audited(0, 1, 2)
    assert (fine.consumed, fine.lost, fine.duplicated, fine.out_of_order) == (3, 0, 0, 0)
    assert audited(0, 2).lost == 1
    assert audited(0, 1, 1, 2).duplicated == 1
    assert audited(0, 2, 1).out_of_order == 1
    assert audited(0, 2, 1, key=None).out_of_order == 0
    audit = audited()
    audit.record_produced()
    assert audit.produced == 1


def test_only_successful_load_operations_are_counted() -> None:
    stats = ScalingStats()
    stats.update_operations(
        [
            {"kind": "SPLIT", "reason": "msgRateIn", "outcome": "SUCCEEDED"},
            {"kind": "SPLIT", "reason": "consumer-count", "outcome": "SUCCEEDED"},
            {"kind": "SPLIT", "reason": "msgRateOut", "outcome": "ABORTED"},
            {"kind": "MERGE", "reason": "manual", "outcome": "SUCCEEDED"},
            {"kind": "MERGE", "reason": "cold", "outcome": "SUCCEEDED"},
            {"kind": "SPLIT", "reason": "bytesRateIn", "outcome": None},
        ]
    )
    assert (stats.splits, stats.merges, stats.other_operations) == (1, 1, 2)


def test_repeated_load_report_counts_once() -> None:
    stats = ScalingStats()
    for modified_at_ms in (5, 5, 6):
        stats.update_loads(
            {"known": True, "watermarkMs": 7, "segments": {"0": {"modifiedAtMs": modified_at_ms}}}
        )
    assert len(stats.load_reports) == 2


@pytest.mark.parametrize(("count", "text"), [(0, "0 splits"), (1, "1 split"), (2, "2 splits")])
def test_pluralize(count: int, text: str) -> None:
    assert pluralize(count, "split") == text
