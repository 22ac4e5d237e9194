"""The service executor reuses connections, replaces broken ones and bounds its queue."""

import asyncio
import threading
from collections.abc import AsyncIterator

import psycopg
import pytest
import pytest_asyncio
from django.db import DatabaseError, connection

from scalable.domain.errors import TooManyRequests
from scalable.node import executor as module
from scalable.node import fairness
from scalable.node.executor import ServiceExecutor
from scalable.node.fairness import Caller, TenantAllocation

pytestmark = pytest.mark.django_db(transaction=True)


@pytest_asyncio.fixture
async def executor() -> AsyncIterator[ServiceExecutor]:
    made = ServiceExecutor(threads=1)
    yield made
    await asyncio.to_thread(made.close)


def backend_pid() -> int:
    return int(fetch("SELECT pg_backend_pid()"))


def fetch(statement: str) -> str:
    """Run a query and return its single value."""
    with connection.cursor() as cursor:
        cursor.execute(statement)
        return str(cursor.fetchone()[0])


async def test_a_thread_keeps_its_connection(executor: ServiceExecutor) -> None:
    assert await executor.call(backend_pid) == await executor.call(backend_pid)


async def test_sequential_calls_stay_on_one_connection_after_a_burst() -> None:
    executor, barrier = ServiceExecutor(threads=8), threading.Barrier(4)
    try:
        await asyncio.gather(*(executor.call(barrier.wait, 60) for _ in range(4)))
        assert len({await executor.call(backend_pid) for _ in range(8)}) == 1
    finally:
        await asyncio.to_thread(executor.close)


async def test_connection_that_broke_while_idle_fails_no_call(
    executor: ServiceExecutor, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "HEALTH_CHECK_IDLE_SECONDS", 0)
    pid = await executor.call(backend_pid)
    assert await executor.call(backend_pid) == pid
    await asyncio.to_thread(terminate, pid)
    assert await executor.call(backend_pid) != pid


async def test_terminated_connection_is_replaced(
    executor: ServiceExecutor, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "HEALTH_CHECK_IDLE_SECONDS", float("inf"))
    pid = await executor.call(backend_pid)
    await asyncio.to_thread(terminate, pid)
    with pytest.raises(DatabaseError):
        await executor.call(backend_pid)
    assert await executor.call(backend_pid) != pid


def terminate(pid: int) -> None:
    fetch(f"SELECT pg_terminate_backend({pid}, 60000)")
    connection.close()


async def test_read_only_connection_is_replaced(
    executor: ServiceExecutor,
) -> None:
    pid = await executor.call(backend_pid)
    with pytest.raises(DatabaseError, match="read-only"):
        await executor.call(write_read_only)
    assert await executor.call(backend_pid) != pid
    assert await executor.call(fetch, "SHOW default_transaction_read_only") == "off"


async def test_read_only_connection_is_replaced_although_it_only_reads(
    executor: ServiceExecutor, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("scalable.db.backend.deadlines.READ_ONLY_SECONDS", 0)
    await executor.call(fetch, "SELECT set_config('default_transaction_read_only', 'on', false)")
    assert await executor.call(fetch, "SHOW default_transaction_read_only") == "off"


def write_read_only() -> None:
    """Simulate a connection to a server that was demoted in a failover."""
    with connection.cursor() as cursor:
        cursor.execute("SET SESSION CHARACTERISTICS AS TRANSACTION READ ONLY")
        cursor.execute("CREATE TABLE never (id int)")


async def test_full_queue_rejects_calls(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "WAITING_PER_THREAD", 2)
    executor = ServiceExecutor(threads=1)
    fairness.bind(Caller("app", TenantAllocation("acme")))
    go_on = threading.Event()
    calls = [asyncio.create_task(executor.call(go_on.wait, 10)) for _ in range(3)]
    await asyncio.sleep(0)
    with pytest.raises(TooManyRequests) as rejected:
        await executor.call(backend_pid)
    assert (rejected.value.limit_name, rejected.value.limit) == ("waits for service threads per role", 2)
    go_on.set()
    assert await asyncio.gather(*calls) == [True, True, True]
    await executor.call(backend_pid)
    await asyncio.to_thread(executor.close)


def test_pool_discards_dead_connections(service_environment: dict[str, str]) -> None:
    pid = backend_pid()
    with psycopg.connect(service_environment["DATABASE_URL"], autocommit=True) as other:
        other.execute("SELECT pg_terminate_backend(%s, 60000)", [pid])
    connection.close()
    assert backend_pid() != pid


async def test_cancelled_call_is_skipped(executor: ServiceExecutor) -> None:
    go_on, ran = threading.Event(), threading.Event()
    running = asyncio.create_task(executor.call(go_on.wait))
    queued = asyncio.create_task(executor.call(ran.set))
    await asyncio.sleep(0)
    queued.cancel()
    go_on.set()
    await running
    assert not await executor.call(ran.is_set)
    assert executor.unfinished == 0


async def test_stop_iteration_reaches_the_caller(executor: ServiceExecutor) -> None:
    with pytest.raises(RuntimeError, match="StopIteration"):
        await executor.call(iter([]).__next__)
