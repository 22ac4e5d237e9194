"""Find what holds up a subscription with the command line, and end it."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

from scalable.client import Admin, AsyncStreamConsumer, Message, QueueConsumer, Reject, StreamConsumer, Worker
from scalable.db import prepared
from scalable.models import TopicStats
from scalable.services.diagnosis.runs import diagnose
from scalable.services.stats.collector import collect_stats
from tests.support.cli import Command
from tests.support.processes import LiveNode
from tests.support.waiting import wait_until

TOPIC = "public/default/stuck"
TARGET = (TOPIC, "-s", "billing")


@pytest.mark.nightly
def test_stuck_key_is_named_and_skipped(
    transactional_db: None, command: Command, live_node: LiveNode
) -> None:
    def is_named() -> bool:
        TopicStats.objects.update(due_at_ms=0)
        collect_stats()
        diagnose()
        return "The key is 'b'." in command("problems", TOPIC).text

    with Admin(live_node.url, live_node.admin_token) as admin:
        admin.create_topic(TOPIC)
        admin.apply_changes([{"target": TOPIC, "setting": "lagThreshold", "new": 1}])
        admin.publish_messages(TOPIC, [{"key": key, "value": "v"} for key in "abcb"])
    assert command("subscriptions", "create", *TARGET, "--exclusive").status == 0
    assert command("subscriptions", "set-exclusive", *TARGET, "false").status == 0
    with StreamConsumer(live_node.url, TOPIC, "billing", live_node.admin_token, name="anna") as consumer:
        first, _, unfinished, following = (consumer.receive(30) for _ in range(4))
        consumer.acknowledge(first)
        wait_until(is_named)
        assert "anna" in command("subscriptions", "ranges", *TARGET).out
        assert command("subscriptions", "skip", *TARGET).status == 2
        assert command("subscriptions", "skip", *TARGET, "--message", "0:1", "--yes").status == 0
        assert consumer.acknowledge_individually(following)
        assert consumer.acknowledge_individually(unfinished)
    with Admin(live_node.url, live_node.admin_token) as admin:
        assert admin.get_subscription(TOPIC, "billing")["msgBacklog"] == 0


@pytest.mark.nightly
@pytest.mark.slow
def test_job_that_waits_for_its_retry_is_not_lag(transactional_db: None, live_node: LiveNode) -> None:
    def is_lagging() -> bool:
        return admin.get_stats_summary("retries")["subscriptions"][0]["lagging"]

    with Admin(live_node.url, live_node.admin_token) as admin:
        admin.create_topic("retries")
        admin.publish_messages("retries", [{"value": "v"}] * 2)
        prepared.execute("UPDATE segment_batch SET appended_at = appended_at - interval '1 hour'")
        with QueueConsumer(live_node.url, "retries", "s", live_node.admin_token) as consumer:
            first, second = consumer.receive(30), consumer.receive(30)
            consumer.negative_acknowledge(first, delay_seconds=3_600)
            consumer.flush()
            assert is_lagging()
            consumer.negative_acknowledge(second, delay_seconds=0.1)
            retried = consumer.receive(30)
            assert not is_lagging()
            consumer.acknowledge(retried)
            consumer.flush()
            assert not is_lagging()


@pytest.mark.nightly
@pytest.mark.slow
def test_blocked_key_is_listed_and_retried(
    transactional_db: None, command: Command, live_node: LiveNode
) -> None:
    def handle(message: Message) -> None:
        calls.append(message.key)
        if len(calls) == 1:
            raise Reject("The partner is down.", delay_seconds=3_600)

    calls: list[str | None] = []
    target = "public/default/blocked", "-s", "billing"
    with Admin(live_node.url, live_node.admin_token) as admin:
        admin.create_topic("blocked")
        admin.publish_messages("blocked", [{"key": "anna", "value": "v"}] * 2)
    worker = Worker(AsyncStreamConsumer(live_node.url, "blocked", "billing", live_node.admin_token), handle)
    with ThreadPoolExecutor() as pool:
        running = pool.submit(asyncio.run, worker.run_async())
        try:
            wait_until(lambda: "partner" in command("subscriptions", "blocked-keys", *target).out)
            assert "anna" in command("subscriptions", "blocked-keys", *target).out
            assert command("subscriptions", "release-key", *target, "--key-id", "0").status == 0
            assert command("subscriptions", "retry-keys", *target).status == 0
            wait_until(lambda: calls == ["anna"] * 3)
        finally:
            worker.stop()
        running.result()
