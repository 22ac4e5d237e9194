"""However an asyncio client is cancelled, producers flush, consumers leave and transactions end."""

import asyncio
import socket
from contextlib import asynccontextmanager

import anyio
import pytest
import uvicorn
from fastapi import FastAPI
from fastapi.responses import StreamingResponse

from scalable.client import (
    AsyncAdmin,
    AsyncCheckpointConsumer,
    AsyncMultiTopicQueueConsumer,
    AsyncMultiTopicStreamConsumer,
    AsyncProducer,
    AsyncQueueConsumer,
    AsyncStreamConsumer,
    AsyncTopologyWatch,
    AsyncTransactionClient,
    BatchLimits,
    ServiceAddress,
    Worker,
)
from scalable.client.transactions import client as transactions
from tests.support.client.proxy import TcpProxy
from tests.support.client.tasks import list_tasks
from tests.support.client.topic_reader import stored_records
from tests.support.waiting import TIMEOUT_SECONDS, eventually

ONLY_ON_FLUSH = BatchLimits(linger_seconds=3_600)


async def hang(is_ready):
    is_ready.set()
    await asyncio.Event().wait()


async def cancel_scope(application):
    is_ready = asyncio.Event()
    async with anyio.create_task_group() as group:
        group.start_soon(application, is_ready)
        await is_ready.wait()
        group.cancel_scope.cancel()
    await eventually(lambda: not list_tasks())


async def cancel_repeatedly(application):
    is_ready = asyncio.Event()
    async with asyncio.TaskGroup() as group:
        task = group.create_task(application(is_ready))
        await is_ready.wait()
        while task.cancel():  # noqa: ASYNC110
            await asyncio.sleep(0.001)
    assert task.cancelled()


async def end_the_loop(application):
    is_ready = asyncio.Event()
    task = asyncio.create_task(application(is_ready))
    task.add_done_callback(lambda _: is_ready.set())
    await is_ready.wait()
    assert not task.done(), task.exception()


@asynccontextmanager
async def never_closed(client):
    await client.start()
    yield client


def closed(client):
    return client


def open_consumers(url, topic, token):
    namespace = {"namespace": "public/default", "token": token, "properties": {"test": topic}}
    return [
        AsyncStreamConsumer(url, topic, "stream", token),
        AsyncQueueConsumer(url, topic, "queue", token),
        AsyncMultiTopicStreamConsumer(url, subscription="streams", **namespace),
        AsyncMultiTopicQueueConsumer(url, subscription="queues", **namespace),
    ]


def describe(admin, topic, subscription):
    details = admin.get_subscription(topic, subscription)
    return details["msgBacklog"], [] if details["type"] == "QUEUE" else details["consumers"]


@pytest.mark.core
@pytest.mark.parametrize(
    ("cancel", "using"),
    [
        (cancel_scope, closed),
        (cancel_repeatedly, closed),
        (end_the_loop, closed),
        (end_the_loop, never_closed),
    ],
)
def test_producer_flushes_and_consumers_leave(live_node, admin, topic, cancel, using):
    url, token = live_node.url, live_node.admin_token
    admin.set_properties(topic, {"test": topic})
    admin.publish_messages(topic, [{"key": "key", "value": "first"}] * 2)
    output = f"{topic}-output"
    admin.create_topic(output)

    async def application(is_ready):
        stream, queue, streams, queues = open_consumers(url, topic, token)
        async with (
            AsyncAdmin(url, token),
            using(AsyncTopologyWatch(ServiceAddress(url, token), topic)),
            using(AsyncCheckpointConsumer(url, topic, token, group="group")),
            using(AsyncProducer(url, output, token, limits=ONLY_ON_FLUSH)) as producer,
            using(stream),
            using(queue),
            using(streams),
            using(queues),
        ):
            received = [(each, await each.receive()) for each in (stream, queue, streams, queues) * 2]
            await producer.submit("key", "last")
            for consumer, message in received:
                consumer.acknowledge(message)
            await hang(is_ready)

    asyncio.run(cancel(application))

    assert [record.value for record in stored_records(admin, output)] == [b"last"]
    assert admin.get_subscription(topic, "group")["consumers"] == []
    for subscription in ("stream", "queue", "streams", "queues"):
        assert describe(admin, topic, subscription) == (0, []), subscription


@pytest.mark.core
@pytest.mark.parametrize("cancel", [cancel_scope, cancel_repeatedly, end_the_loop])
def test_transaction_is_aborted(live_node, admin, topic, cancel):
    url, token = live_node.url, live_node.admin_token
    begun = []

    async def application(is_ready):
        async with (
            AsyncTransactionClient(url, token) as client,
            AsyncProducer(url, topic, token) as producer,
            client.transaction() as transaction,
        ):
            begun.append(transaction.transaction_id)
            await producer.send("key", "value", transaction=transaction)
            await hang(is_ready)

    asyncio.run(cancel(application))
    assert admin.get_transaction(begun[0])["state"] == "ABORTED"


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("cancel", [cancel_scope, end_the_loop])
def test_worker_finishes_its_message(live_node, admin, topic, cancel):
    admin.publish_messages(topic, [{"key": "key", "value": "job"}])

    async def application(is_ready):
        async def handle(message):
            is_ready.set()
            await asyncio.sleep(0.1)

        consumer = AsyncStreamConsumer(live_node.url, topic, "jobs", live_node.admin_token)
        await Worker(consumer, handle).run_async()

    asyncio.run(cancel(application))
    assert describe(admin, topic, "jobs") == (0, [])


async def test_last_on_revoked_finishes_in_a_cancel_scope(live_node, admin, topic):
    admin.publish_messages(topic, [{"key": "key", "value": "value"}])
    revoked = []

    async def on_revoked(keys):
        await asyncio.sleep(0.01)
        revoked.append(keys.is_lost)

    async def application(is_ready):
        url, token = live_node.url, live_node.admin_token
        async with AsyncStreamConsumer(url, topic, "s", token, on_revoked=on_revoked) as consumer:
            await consumer.receive()
            await hang(is_ready)

    await cancel_scope(application)
    assert revoked == [True]


async def test_cancelled_begin_and_commit_leave_no_open_transaction(live_node, admin, monkeypatch):
    monkeypatch.setattr(transactions, "BEGIN_GRACE_SECONDS", TIMEOUT_SECONDS)
    async with (
        TcpProxy(live_node.url) as proxy,
        AsyncTransactionClient(proxy.url, live_node.admin_token) as client,
    ):
        with anyio.CancelScope() as scope:
            scope.cancel()
            await client.begin()

        transaction = await client.begin()
        proxy.cut()
        with anyio.CancelScope() as scope:
            scope.cancel()
            await transaction.commit()

    assert (scope.cancelled_caught, transaction.state) == (True, "COMMITTED")
    assert admin.list_transactions(state="OPEN") == []


async def test_fastapi_cleans_up_after_a_browser_that_leaves_and_at_its_end(live_node, admin, topic):
    url, token = live_node.url, live_node.admin_token
    admin.publish_messages(topic, [{"key": "key", "value": "news"}])
    visits = f"{topic}-visits"
    admin.create_topic(visits)

    @asynccontextmanager
    async def lifespan(app):
        async with AsyncProducer(url, visits, token, limits=ONLY_ON_FLUSH) as producer:
            await producer.submit("key", "started")
            yield

    app = FastAPI(lifespan=lifespan)

    @app.get("/events")
    async def follow():
        async def events():
            async with (
                AsyncProducer(url, visits, token, limits=ONLY_ON_FLUSH) as producer,
                AsyncStreamConsumer(url, topic, "browser", token) as consumer,
            ):
                async for message in consumer:
                    await producer.submit("key", "seen")
                    consumer.acknowledge(message)
                    yield message.value

        return StreamingResponse(events())

    server = uvicorn.Server(uvicorn.Config(app, log_config=None, ws="none"))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        serving = asyncio.create_task(server.serve([listener]))
        try:
            reader, writer = await asyncio.open_connection(*listener.getsockname())
            writer.write(b"GET /events HTTP/1.1\r\nHost: shop\r\n\r\n")
            await reader.readuntil(b"news")
            writer.close()
            await eventually(lambda: stored_records(admin, visits))
            assert describe(admin, topic, "browser") == (0, [])
        finally:
            server.should_exit = True
            await serving

    assert [record.value for record in stored_records(admin, visits)] == [b"seen", b"started"]
