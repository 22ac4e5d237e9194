"""Run the company's producers and the consumers of its busy topics."""

import asyncio
import itertools
import json
import math
import random

from launch.data_directory import RunningServices
from scalable.client import AsyncProducer, AsyncQueueConsumer, AsyncStreamConsumer
from tools.company import plan

WAVE_SECONDS = 600
WAVE_HEIGHT = 0.8


async def run(services: RunningServices) -> None:
    """Produce and consume until cancelled, or until a client fails."""
    async with asyncio.TaskGroup() as clients:
        for topic, rate in plan.RATES.items():
            clients.create_task(_produce(services, topic, rate))

        for application in plan.APPLICATIONS:
            busy_topics = [topic for topic in application.topics if topic in plan.RATES]
            for topic in [] if application.is_retired else busy_topics:
                consume = _consume_queue if application.kind == "QUEUE" else _consume_stream
                clients.create_task(consume(services, topic, application.name))


async def _produce(services: RunningServices, topic: str, rate: int) -> None:
    async with AsyncProducer(services.url, topic, services.admin_token) as producer:
        for second in itertools.count():
            wave = 1 + math.sin(2 * math.pi * second / WAVE_SECONDS) * WAVE_HEIGHT
            count = round(rate * wave * random.uniform(0.9, 1.1))

            events = [plan.make_event(topic) for _ in range(count)]
            sends = [producer.send(key, json.dumps(value)) for key, value in events]
            await asyncio.gather(asyncio.sleep(1), *sends)


async def _consume_stream(services: RunningServices, topic: str, application: str) -> None:
    async with AsyncStreamConsumer(
        services.url, topic, application, services.admin_token, name=f"{application}-1"
    ) as consumer:
        async for message in consumer:
            consumer.acknowledge(message)


async def _consume_queue(services: RunningServices, topic: str, application: str) -> None:
    async with AsyncQueueConsumer(
        services.url, topic, application, services.admin_token, name=f"{application}-1"
    ) as consumer:
        async for message in consumer:
            consumer.acknowledge(message)
