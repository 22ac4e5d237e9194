"""Keep light traffic rising and falling on a few topics, so that the console has live data.

Usage: python -m launch.traffic URL TOKEN_FILE
"""

import asyncio
import json
import logging
import math
import random
import signal
import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from scalable.client import Admin, AsyncProducer, AsyncQueueConsumer, AsyncStreamConsumer
from scalable.domain.errors import SubscriptionNotFound, TopicDeleted, TopicExists, TopicNotFound

logger = logging.getLogger("launch.traffic")

NAMESPACE = "public/demo"
CUSTOMERS = 2_000
MIN_RATE = 3.0
RETENTION_SECONDS = 900
RETRY_SECONDS = 10.0
POLICY = {
    "profile": "recommended",
    # The profile's thresholds and delays are scaled down to waves that last minutes.
    "maxSegments": 6,
    "splitMsgRateInThreshold": 25,
    "mergeMsgRateInThreshold": 10,
    "loadReportIntervalSeconds": 5,
    "rateWindowSeconds": 20,
    "splitCooldownSeconds": 30,
    "minMergeSegments": 2,
    "mergeCooldownSeconds": 30,
    "mergePeakSeconds": 60,
    "mergeMinAgeSeconds": 60,
    "mergeRepeatSeconds": 0,
}


@dataclass(frozen=True, slots=True)
class Workload:
    """A topic, its subscriptions and its wave of traffic. Rates are in messages per second."""

    name: str
    peak_rate: float
    period_seconds: float
    streams: tuple[str, ...] = ()
    queues: tuple[str, ...] = ()

    @property
    def topic(self) -> str:
        return f"topic://{NAMESPACE}/{self.name}"

    def rate(self, elapsed_seconds: float) -> float:
        height = math.sin(math.pi * elapsed_seconds / self.period_seconds) ** 4
        return MIN_RATE + (self.peak_rate - MIN_RATE) * height


WORKLOADS = (
    Workload("orders", peak_rate=80, period_seconds=420, streams=("billing", "shipping")),
    Workload("payments", peak_rate=45, period_seconds=660, streams=("fraud-check",)),
    Workload("invoices", peak_rate=15, period_seconds=300, queues=("mailer",)),
)


def prepare_topic(admin: Admin, workload: Workload) -> bool:
    """Create the topic unless it exists. Return False if it belongs to a user."""
    with suppress(TopicExists):
        admin.create_topic(workload.topic, properties={"demo": "traffic"})
    topic = admin.get_topic(workload.topic)
    if topic["properties"].get("demo") != "traffic":
        return False

    # Once the topic is in use, its settings are the user's. A shorter retention or TTL could delete messages.
    if topic["autoScalePolicy"] is None and not admin.list_subscriptions(workload.topic):
        admin.set_retention(workload.topic, RETENTION_SECONDS)
        # Without a TTL, an abandoned subscription would retain messages forever.
        admin.set_quota(workload.topic, message_ttl_seconds=RETENTION_SECONDS)
        admin.set_policy(workload.topic, POLICY)
    return True


async def run(url: str, token: str, workloads: list[Workload]) -> None:
    """Produce and consume until all topics are deleted."""
    clients = [partial(_produce, url, token, workload) for workload in workloads]
    for workload in workloads:
        clients += [partial(_consume_stream, url, token, workload.topic, name) for name in workload.streams]
        clients += [partial(_consume_queue, url, token, workload.topic, name) for name in workload.queues]
    await asyncio.gather(*map(_keep_running, clients))


async def _keep_running(client: Callable[[], Awaitable[None]]) -> None:
    """Restart a client after a failure, such as a quota that a user tries out."""
    while True:
        try:
            await client()
        except (TopicDeleted, TopicNotFound, SubscriptionNotFound) as error:
            logger.warning("Stopped a client: %s", error)
            return
        except Exception:
            logger.exception("A client failed. Restarting it in %.0f s", RETRY_SECONDS)
        await asyncio.sleep(RETRY_SECONDS)


async def _produce(url: str, token: str, workload: Workload) -> None:
    started_at = time.monotonic()
    async with AsyncProducer(url, workload.topic, token, name="shop") as producer:
        while True:
            count = round(workload.rate(time.monotonic() - started_at) * random.uniform(0.85, 1.15))
            await asyncio.gather(asyncio.sleep(1), *(_send(producer) for _ in range(count)))


async def _send(producer: AsyncProducer) -> None:
    customer = f"customer-{random.randrange(CUSTOMERS)}"
    value = {"customer": customer, "amount": round(random.lognormvariate(3.5, 0.8), 2), "currency": "EUR"}
    await producer.send(customer, json.dumps(value))


async def _consume_stream(url: str, token: str, topic: str, subscription: str) -> None:
    async with AsyncStreamConsumer(url, topic, subscription, token, name=f"{subscription}-1") as consumer:
        async for message in consumer:
            consumer.acknowledge(message)


async def _consume_queue(url: str, token: str, topic: str, subscription: str) -> None:
    async with AsyncQueueConsumer(url, topic, subscription, token, name=f"{subscription}-1") as consumer:
        async for message in consumer:
            consumer.acknowledge(message)


def main(url: str, token_file: Path) -> None:
    logging.basicConfig(format="%(asctime)s %(levelname)s %(name)s: %(message)s")
    token = token_file.read_text().strip()
    with Admin(url, token) as admin:
        admin.create_namespace(NAMESPACE)
        workloads = [workload for workload in WORKLOADS if prepare_topic(admin, workload)]
    asyncio.run(run(url, token, workloads))
    signal.pause()  # After an exit, the supervisor would restart this process and recreate the topics.


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]))
