"""Processes recover by themselves from connections that go silent, and keep those that are only slow."""

import asyncio
import os
import subprocess
import sys
from functools import partial
from typing import Any
from urllib.parse import urlsplit

import httpx
import psycopg
import pytest

from launch.ports import free_port
from launch.processes.logs import DATABASE_OUTAGE, VALKEY_OUTAGE
from scalable import replicator
from scalable.client import Admin, AsyncProducer, AsyncStreamConsumer, connection
from scalable.domain.errors import ScalableError
from scalable.domain.names import TopicName
from scalable.services.replication.remote import PeerConnection
from tests.support.client.proxy import TcpProxy
from tests.support.paths import ROOT
from tests.support.processes import ProcessFactory
from tests.support.waiting import wait_until
from tests.support.ws.peers import run_sync
from tests.support.ws.topic_watcher import create

SILENT_VALKEY = r"redis\.exceptions\.TimeoutError|Timeout (reading from|connecting to)"
NAME = TopicName("public", "default", "orders")
TOPIC = str(NAME)
WAIT_SECONDS = 120


def through(proxy: TcpProxy, url: str) -> str:
    proxy.target_url = url
    return url.replace(urlsplit(url).netloc.rpartition("@")[2], urlsplit(proxy.url).netloc)


def is_ready(url: str) -> bool:
    response = httpx.get(f"{url}/readyz", timeout=WAIT_SECONDS)
    return response.is_success and "pubsub: ok" in response.text


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.expected_errors(DATABASE_OUTAGE, VALKEY_OUTAGE, SILENT_VALKEY)
async def test_installation_recovers_from_silent_servers(
    processes: ProcessFactory, service_environment: dict[str, str]
) -> None:
    """It lives in its own schema, beside another installation, and its first database host is down."""

    def execute(statement: str) -> Any:
        with psycopg.connect(service_environment["DATABASE_URL"], autocommit=True) as database:
            cursor = database.execute(statement)
            return cursor.fetchall() if statement.startswith("SELECT") else None

    def start() -> Any:
        migrate = (sys.executable, str(ROOT / "manage.py"), "migrate")
        subprocess.run(migrate, env={**os.environ, **environment}, capture_output=True, check=True)
        processes.worker(concurrency=2, **environment)
        processes.beat(**environment)
        return processes.node(**environment)

    def wait_for_periodic_task() -> None:
        ((before,),) = execute("SELECT now()")
        query = f"SELECT FROM broker.scalable_schedule WHERE last_run_at > '{before}'::timestamptz + '2 s'"
        wait_until(lambda: bool(execute(query)), what="beat and a worker to run a task")

    async with TcpProxy() as postgres, TcpProxy() as valkey:
        url = through(postgres, service_environment["DATABASE_URL"]).replace(
            "@", f"@127.0.0.1:{free_port()},"
        )
        environment = service_environment | {
            "DATABASE_URL": f"{url}{'&' if '?' in url else '?'}options=-c%20search_path%3Dbroker",
            "REDIS_URL": through(valkey, service_environment["REDIS_URL"]),
            "SCALABLE_DATABASE_SILENCE_SECONDS": "2",
        }
        execute("CREATE SCHEMA broker")
        try:
            node = await asyncio.to_thread(start)
            with Admin(node.url, node.admin_token) as admin:
                await asyncio.to_thread(admin.create_topic, TOPIC)
                async with (
                    AsyncStreamConsumer(node.url, TOPIC, "billing", node.admin_token) as consumer,
                    AsyncProducer(node.url, TOPIC, node.admin_token, send_timeout_seconds=None) as producer,
                ):
                    await producer.send("key", b"before")
                    await asyncio.to_thread(wait_for_periodic_task)
                    postgres.silence()
                    valkey.silence()
                    await asyncio.wait_for(producer.send("key", b"after"), WAIT_SECONDS)
                    await asyncio.to_thread(wait_for_periodic_task)
                    await asyncio.to_thread(admin.split, TOPIC, 0)
                    await producer.send("key", b"split")
                    for value in (b"before", b"after", b"split"):
                        message = await consumer.receive(WAIT_SECONDS)
                        assert message.value == value
                        consumer.acknowledge(message)
            await asyncio.to_thread(wait_until, partial(is_ready, node.url), what="the node to be ready")
            assert all(process.returncode is None for process in processes.processes)
            assert execute("SELECT FROM public.scalable_topic WHERE name = 'orders'") == []
        finally:
            await asyncio.to_thread(processes.stop)
            postgres.cut()
            execute("DROP SCHEMA broker CASCADE")


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.expected_errors(DATABASE_OUTAGE, VALKEY_OUTAGE, SILENT_VALKEY)
async def test_slow_connections_are_kept_and_silent_ones_replaced(
    processes: ProcessFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each transfer takes longer than the deadlines of both ends."""
    monkeypatch.setattr(connection, "PING_SECONDS", 1.0)
    monkeypatch.setattr(connection, "SILENCE_SECONDS", 4.0)
    monkeypatch.setattr(replicator, "SILENCE_TIMEOUT_SECONDS", 3.0)
    await run_sync(create, NAME)
    value = os.urandom(4_000_000)
    async with TcpProxy() as proxy, asyncio.timeout(WAIT_SECONDS):
        node = processes.node(
            SCALABLE_NODE_URL=proxy.url,
            SCALABLE_SOCKET_SEND_SECONDS="3",
            UVICORN_WS_PING_INTERVAL="1",
            UVICORN_WS_PING_TIMEOUT="2",
        )
        proxy.target_url, token = node.url, node.admin_token
        proxy.throttle(len(value) // 6)
        target = replicator.PeerTopic(PeerConnection(proxy.url, token), NAME)
        async with (
            AsyncProducer(proxy.url, TOPIC, token, send_timeout_seconds=None) as producer,
            AsyncStreamConsumer(proxy.url, TOPIC, "billing", token) as consumer,
        ):
            shipping = asyncio.create_task(asyncio.to_thread(target.post, "open", {"unknown": value}))
            await producer.send("key", value)
            with pytest.raises(ScalableError):  # The peer has received the request and rejected it.
                await shipping
            await producer.send("key", b"behind")
            assert (await consumer.receive()).value == value
            assert (await consumer.receive()).value == b"behind"
            proxy.silence()
            await producer.send("key", b"after")
