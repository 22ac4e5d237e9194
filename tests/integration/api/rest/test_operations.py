"""Requests that wait for a worker, tested with real processes."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import islice

import httpx
import pytest
from django.db import connection, transaction

from tests.support.locks import wait_for_lock_waiters
from tests.support.processes import LiveNode, ProcessFactory

PATH = "/admin/v2/scalable/public/default/waited"
OTHER = "/admin/v2/scalable/public/default/other"
# Reusing a connection would race with the keep-alive timeout of the node.
NO_REUSE = httpx.Limits(max_connections=None, max_keepalive_connections=0)


def http_client(node: LiveNode) -> httpx.Client:
    return httpx.Client(base_url=node.url, headers=node.headers, timeout=40, trust_env=False, limits=NO_REUSE)


def interrupt_split(
    node: LiveNode, action: Callable[[httpx.AsyncClient, str], Awaitable[None]]
) -> httpx.Response:
    """Request a split with no worker running, call `action` while it waits, and return its response."""

    async def scenario() -> httpx.Response:
        async with httpx.AsyncClient(
            base_url=node.url, headers=node.headers, timeout=40, trust_env=False
        ) as client:
            waiting = asyncio.create_task(client.post(f"{PATH}/split/0"))
            operations: list[dict[str, str]] = []
            while not operations:
                operations = (await client.get(f"{PATH}/operations")).json()["operations"]
            await action(client, operations[0]["operationId"])
            return await waiting

    return asyncio.run(asyncio.wait_for(scenario(), 30))


@pytest.fixture
def admin(live_node: LiveNode) -> Iterator[httpx.Client]:
    with http_client(live_node) as client:
        assert client.put(PATH).status_code == 204
        yield client


def test_split_and_merge_wait_for_completion(admin: httpx.Client, celery_worker_process: object) -> None:
    assert admin.post(f"{PATH}/split/0").status_code == 204
    assert admin.post(f"{PATH}/split/1", json={"boundaries": [1_000, 2_000]}).status_code == 204
    assert admin.post(f"{PATH}/merge/4/5").status_code == 204
    assert admin.post(f"{PATH}/merge", json={"segmentIds": [3, 6, 2]}).status_code == 204
    topic = admin.get(PATH).json()
    active = [segment["hashRange"] for segment in topic["segments"].values() if segment["state"] == "ACTIVE"]
    assert active == [{"start": 0, "end": 65_535}]
    assert topic["epoch"] == 4


@pytest.mark.nightly
def test_rebucket_updates_metadata(admin: httpx.Client, celery_worker_process: object) -> None:
    assert admin.get(PATH).json()["segments"]["0"]["entryBucketSplits"] == [16_384, 32_768, 49_152]
    assert admin.post(f"{PATH}/rebucket/0?bucketCount=2").status_code == 204
    topic = admin.get(PATH).json()
    assert topic["segments"]["1"]["entryBucketSplits"] == [32_768]
    assert (topic["segments"]["0"]["state"], topic["segments"]["1"]["parentIds"]) == ("SEALED", [0])
    again = admin.post(f"{PATH}/rebucket/1?bucketCount=2")
    assert (again.status_code, again.json()["code"]) == (412, "bucket_count_unchanged")


@pytest.mark.nightly
def test_wait_completes_without_pubsub(processes: ProcessFactory) -> None:
    """The client times out long before the wait does, so only polling can complete the request."""
    node = processes.node(SCALABLE_PUBSUB_ENABLED="false", SCALABLE_OPERATION_WAIT_SECONDS="600")
    processes.worker(SCALABLE_PUBSUB_ENABLED="false")
    with http_client(node) as client:
        client.put(PATH)
        response = client.post(f"{PATH}/split/0")
        assert response.status_code == 204


@pytest.mark.nightly
def test_wait_timeout_returns_202(processes: ProcessFactory) -> None:
    node = processes.node(SCALABLE_OPERATION_WAIT_SECONDS="0.5")  # No worker runs.
    with http_client(node) as client:
        client.put(PATH)
        response = client.post(f"{PATH}/split/0")
        assert response.status_code == 202
        assert "Preference-Applied" not in response.headers
        operation = response.json()
        assert operation["outcome"] is None
        assert response.headers["Location"] == f"{node.url}{PATH}/operations/{operation['operationId']}"


@pytest.mark.nightly
def test_waiting_request_reports_abort(admin: httpx.Client, live_node: LiveNode) -> None:
    async def abort(client: httpx.AsyncClient, operation_id: str) -> None:
        aborted = await client.post(f"{PATH}/operations/{operation_id}/abort")
        assert aborted.status_code == 200

    response = interrupt_split(live_node, abort)
    assert (response.status_code, response.json()["code"]) == (409, "operation_aborted")


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize("recreated", [False, True])
def test_waiting_request_reports_topic_deletion(
    admin: httpx.Client, live_node: LiveNode, recreated: bool
) -> None:
    async def delete(client: httpx.AsyncClient, operation_id: str) -> None:
        assert (await client.delete(PATH, params={"force": "true"})).status_code == 204
        if recreated:
            assert (await client.put(PATH)).status_code == 204

    response = interrupt_split(live_node, delete)
    assert (response.status_code, response.json()["code"]) == (404, "topic_deleted")
    assert response.json()["fields"] == {"topic": "topic://public/default/waited"}


@pytest.mark.nightly
def test_waiting_requests_are_limited_and_hold_no_connection(processes: ProcessFactory) -> None:
    """More requests wait than the database pool has connections."""
    node = processes.node(SCALABLE_OPERATION_WAIT_SECONDS="600", SCALABLE_EXECUTOR_THREADS="2")

    async def scenario() -> list[int]:
        async with httpx.AsyncClient(
            base_url=node.url, headers=node.headers, timeout=90, trust_env=False, limits=NO_REUSE
        ) as client:
            await client.put(PATH)
            waiting = [asyncio.create_task(client.post(f"{PATH}/split/0")) for _ in range(70)]
            for response in islice(asyncio.as_completed(waiting), 6):
                rejected = await response
                assert rejected.status_code == 429
                assert rejected.headers["Retry-After"]
            assert (await client.get(PATH)).status_code == 200
            # This write queues behind the splits, so they have all joined the operation when it returns.
            assert (await client.put(f"{PATH}/properties", json={})).status_code == 204
            await asyncio.to_thread(processes.worker)
            return [response.status_code for response in await asyncio.gather(*waiting)]

    statuses = asyncio.run(asyncio.wait_for(scenario(), 120))
    assert statuses.count(429) == 6
    assert statuses.count(204) == 64


@pytest.mark.nightly
def test_lock_waits_do_not_exhaust_pool(processes: ProcessFactory) -> None:
    node = processes.node(
        SCALABLE_EXECUTOR_THREADS="1", SCALABLE_REQUEST_CONNECTIONS="4", SCALABLE_LOCK_TIMEOUT_MS="60000"
    )
    with http_client(node) as client, ThreadPoolExecutor(3) as threads:
        client.put(PATH)
        with transaction.atomic():
            with connection.cursor() as cursor:
                cursor.execute("SELECT FROM scalable_topic FOR UPDATE")
            waiting = [threads.submit(client.put, f"{PATH}/properties", json={}) for _ in range(3)]
            wait_for_lock_waiters(count=3)
            assert client.get(PATH).status_code == 200
        assert {each.result().status_code for each in waiting} == {204}


def test_oversized_chunked_body_is_rejected(admin: httpx.Client) -> None:
    def endless() -> Iterator[bytes]:
        for _ in range(12):
            yield b" " * (1024 * 1024)

    response = admin.put(OTHER, content=endless(), headers={"Content-Type": "application/json"})
    assert (response.status_code, response.json()["code"]) == (413, "message_too_large")
    assert admin.get(OTHER).status_code == 404


def test_oversized_content_length_is_rejected_immediately(live_node: LiveNode) -> None:
    async def scenario() -> bytes:
        host, port = live_node.url.removeprefix("http://").split(":")
        reader, writer = await asyncio.open_connection(host, int(port))
        head = f"PUT {OTHER} HTTP/1.1\r\nHost: {host}\r\nContent-Length: {2**40}\r\n\r\n"
        writer.write(head.encode())
        line = await asyncio.wait_for(reader.readline(), 20)
        writer.close()
        return line

    assert asyncio.run(scenario()).split()[1] == b"413"
