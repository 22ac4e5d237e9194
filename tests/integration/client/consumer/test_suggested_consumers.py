"""A deployment of real, slow consumers follows `suggestedConsumers`, as it would with KEDA."""

import asyncio
from collections import defaultdict
from contextlib import suppress

import pytest

from scalable.client import AsyncAdmin, AsyncProducer, AsyncStreamConsumer
from scalable.services.stats.collector import collect_stats
from tests.support.processes import LiveNode
from tests.support.ws.peers import run_sync

TOPIC = "public/default/followed"
MESSAGES = 2_000
KEYS = 500
HANDLER_SECONDS = 0.02
POLL_SECONDS = 1.5


@pytest.mark.nightly
@pytest.mark.slow
async def test_deployment_catches_up_on_one_segment_and_then_shrinks(
    live_node: LiveNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in (("CATCH_UP_SECONDS", 6), ("SETTLE_MS", 4_000)):
        monkeypatch.setattr(f"scalable.domain.sizing.{name}", value)
    url, token = live_node.url, live_node.admin_token
    counts, workers, handled = [0], set[int](), defaultdict[str | None, list[int]](list)

    async def consume(replica: int) -> None:
        async with AsyncStreamConsumer(url, TOPIC, "billing", token) as consumer:
            while replica < counts[-1]:
                with suppress(TimeoutError):
                    message = await consumer.receive(0.2)
                    await asyncio.sleep(HANDLER_SECONDS)
                    handled[message.key].append(int(message.value))
                    workers.add(replica)
                    consumer.acknowledge(message)

    async with AsyncAdmin(url, token) as admin, asyncio.TaskGroup() as replicas:
        await admin.create_topic(TOPIC)
        await admin.create_subscription(TOPIC, "billing")
        async with AsyncProducer(url, TOPIC, token) as producer:
            for number in range(MESSAGES):
                await producer.submit(str(number % KEYS), str(number))
        while True:
            await run_sync(collect_stats)
            (billing,) = (await admin.get_stats_summary(TOPIC))["subscriptions"]
            counts.append(billing["suggestedConsumers"])
            for replica in range(*counts[-2:]):
                replicas.create_task(consume(replica))
            if not billing["msgBacklog"] and counts[-1] <= 3:
                break
            await asyncio.sleep(POLL_SECONDS)
        counts.append(0)

    peak = counts.index(max(counts))
    assert counts == sorted(counts[:peak]) + sorted(counts[peak:], reverse=True)
    assert len(workers) >= 5
    assert handled == {str(key): list(range(key, MESSAGES, KEYS)) for key in range(KEYS)}
