"""Queue workers that crash, hang or fall behind."""

import subprocess
import sys

import pytest

from scalable.client import Admin, AsyncProducer, AsyncQueueConsumer, Producer
from tests.support.client.proxy import TcpProxy
from tests.support.client.queues import WAIT_SECONDS, member, numbers, take, wait_for_claims, wait_for_topic
from tests.support.client.streams import fill
from tests.support.processes import LiveNode
from tests.support.waiting import eventually

WORKER = """
import os, sys
from scalable.client import Admin, MultiTopicQueueConsumer

url, token, *topics = sys.argv[1:]
options = {"max_deliveries": 1, "ack_timeout_seconds": 600}
admin = Admin(url, token)
with MultiTopicQueueConsumer(url, "public/default", "tasks", token, **options) as c:
    while True:
        try:
            message = c.receive(0.3)
        except TimeoutError:
            if any(admin.get_subscription(topic, "tasks")["msgBacklog"] for topic in topics):
                continue
            break
        if message.value == b"poison":
            os._exit(9)
        print(message.value.decode(), flush=True)
        c.acknowledge(message)
"""


@pytest.mark.nightly
def test_only_the_message_that_kills_the_worker_is_dead_lettered(
    live_node: LiveNode, admin: Admin, topic: str
) -> None:
    url, token, other = live_node.url, live_node.admin_token, f"{topic}-other"
    admin.create_topic(other, initial_segments=2)
    for name, values in ((topic, [*range(10), "poison", *range(10, 20)]), (other, [*range(20, 40)])):
        with Producer(url, name, token) as producer:
            for value in values:
                producer.submit(str(value), str(value).encode())
    command = [sys.executable, "-c", WORKER, url, token, topic, other]
    runs = [subprocess.run(command, capture_output=True, timeout=WAIT_SECONDS, check=False) for _ in range(3)]
    assert [run.returncode for run in runs] == [9, 9, 0], runs[-1].stderr
    assert {int(line) for run in runs for line in run.stdout.split()} == set(range(40))
    assert set(admin.list_topics("public/default")) == {topic, other, f"{topic}-tasks-DLQ"}
    assert admin.redrive(topic, "tasks")["redriven"] == 1
    assert [message["key"] for message in admin.peek(topic, "tasks")] == ["poison"]


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [{"max_poll_interval_seconds": 1.5}, {"ack_timeout_seconds": 2.0, "max_poll_interval_seconds": 600}],
    ids=["poll-interval", "ack-timeout"],
)
async def test_hung_consumer_releases_its_messages_and_can_resume(
    live_node: LiveNode, admin: Admin, topic: str, options: dict[str, float]
) -> None:
    await fill(live_node, topic, 0, 10)
    async with member(live_node, topic, "hung", **options) as hung:
        await take(hung, 1)
        await eventually(lambda: not admin.get_subscription(topic, "tasks")["consumers"])
        async with member(live_node, topic, "healthy") as healthy:
            messages = await take(healthy, 10)
            assert numbers(messages) == list(range(10))
            for message in messages:
                healthy.acknowledge(message)
        await fill(live_node, topic, 10, 11)
        assert numbers(await take(hung, 1)) == [10]


@pytest.mark.slow
async def test_only_the_message_that_hangs_is_dead_lettered(
    live_node: LiveNode, admin: Admin, topic: str
) -> None:
    await fill(live_node, topic, 0, 10)
    async with member(live_node, topic, "hung", max_deliveries=1, max_poll_interval_seconds=1.5) as hung:
        await wait_for_claims(admin, topic, 10)  # It only stalls with a buffer.
        await take(hung, 1)
        async with member(live_node, topic, "healthy", max_deliveries=1) as healthy:
            assert numbers(await take(healthy, 9)) == list(range(1, 10))
            await wait_for_topic(admin, f"{topic}-tasks-DLQ")


@pytest.mark.nightly
async def test_prefetching_stops_at_the_byte_budget(live_node: LiveNode, admin: Admin, topic: str) -> None:
    async with AsyncProducer(live_node.url, topic, live_node.admin_token) as producer:
        for _ in range(20):
            await producer.send("k", bytes(10_000))
    async with member(live_node, topic, "small", receive_buffer_bytes=25_000) as small:
        await wait_for_claims(admin, topic, 1)
        async with member(live_node, topic, "other") as other:
            assert {message.deliveries for message in await take(other, 17)} == {1}
        assert len({message.message_id for message in await take(small, 20)}) == 20


@pytest.mark.nightly
async def test_flush_times_out_without_a_server(live_node: LiveNode, topic: str) -> None:
    await fill(live_node, topic, 0, 1)
    async with (
        TcpProxy(live_node.url) as proxy,
        AsyncQueueConsumer(proxy.url, topic, "tasks", live_node.admin_token) as consumer,
    ):
        (message,) = await take(consumer, 1)
        proxy.block("/")
        consumer.acknowledge(message)
        with pytest.raises(TimeoutError):
            await consumer.flush(0.1)
        await consumer.close(0)
