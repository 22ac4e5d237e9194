"""Tenants take turns for a pool and for the event loop, and a busy one is throttled."""

import asyncio
from collections.abc import Iterator
from types import SimpleNamespace

import pytest
from pytest_django import Settings

from scalable.domain.errors import TooManyRequests
from scalable.node import fairness
from scalable.node.coalescing import ReadCoalescer
from scalable.node.fairness import Caller, FairPool, FairQueue, Metered, Reservation, TenantAllocation


@pytest.fixture(autouse=True)
def clock(monkeypatch: pytest.MonkeyPatch) -> Iterator[SimpleNamespace]:
    """Stop the time, and hide the publishers and pools of other tests."""
    clock = SimpleNamespace(now=1_000.0)
    monkeypatch.setattr(fairness, "monotonic", lambda: clock.now)
    monkeypatch.setattr(fairness, "_quiet_publishers", fairness._QuietPublishers())
    monkeypatch.setattr(fairness, "pools", {})
    return clock


def roles(tenant: str, count: int) -> list[Caller]:
    allocation = TenantAllocation(tenant)
    return [Caller(f"{tenant}{number}", allocation) for number in range(count)]


def request(pool: FairPool, caller: Caller, amount: int = 1) -> Reservation:
    reservation = pool.reservation(caller)
    reservation.request(amount, lambda: None)
    return reservation


def test_tenant_with_many_roles_gets_one_turn() -> None:
    queue: FairQueue[str] = FairQueue()
    for caller in (*roles("a", 3), roles("b", 1)[0]):
        for item in "xy":
            queue.put(caller, caller.role + item)
    assert [queue.pop() for _ in range(8)] == ["a0x", "b0x", "a1x", "b0y", "a2x", "a0y", "a1y", "a2y"]


async def test_tenant_cannot_take_every_thread_and_gives_way() -> None:
    pool, (quiet,) = FairPool("threads", total=8), roles("b", 1)
    slow = [request(pool, caller) for caller in roles("a", 20)]
    assert [each.amount for each in slow] == [1] * 6 + [0] * 14
    quick = [request(pool, quiet) for _ in range(5)]
    assert sum(each.amount for each in quick) == 1
    for each in slow[:5]:
        each.release()
    assert (sum(each.amount for each in slow), sum(each.amount for each in quick)) == (3, 3)


async def test_memory_is_limited_per_role_and_tenant() -> None:
    pool = FairPool("bytes", total=1_000, per_tenant=100, per_role=50)
    first, second, third = roles("a", 3)
    held = request(pool, first, 60)
    with pytest.raises(TooManyRequests, match="the limit on bytes per role is 50"):
        pool.reservation(first).resize_or_refuse(1)
    assert request(pool, second, 40).amount == 40
    with pytest.raises(TooManyRequests, match="the limit on bytes per tenant is 100"):
        pool.reservation(third).resize_or_refuse(1)
    waiting = request(pool, third, 10)
    assert (waiting.amount, request(pool, roles("b", 1)[0], 10).amount) == (0, 10)
    held.release()
    assert waiting.amount == 10


async def test_waiting_is_limited_per_role_and_tenant() -> None:
    pool, (first, *others, last) = FairPool("threads", total=1, waiting_per_role=1), roles("a", 5)
    for caller in (first, first, *others):
        request(pool, caller)
    for caller, level in ((first, "role"), (last, "tenant")):
        with pytest.raises(TooManyRequests, match=f"waits for threads per {level}"):
            request(pool, caller)
    request(pool, roles("b", 1)[0])
    request(pool, Caller("", first.allocation))
    assert pool.waiting == 6


@pytest.mark.parametrize("is_granted", [False, True])
async def test_cancelled_waiter_keeps_nothing(is_granted: bool) -> None:
    pool, (caller,) = FairPool("threads", total=1), roles("a", 1)
    held = request(pool, caller)
    waiter = asyncio.create_task(pool.reservation(caller).acquire())
    await asyncio.sleep(0)
    if is_granted:
        held.release()
    waiter.cancel()
    await asyncio.wait([waiter])
    held.release()
    assert (pool.used, pool.waiting) == (0, 0)


async def test_flooding_sockets_share_one_time_slice(clock: SimpleNamespace) -> None:
    handled: list[str] = []

    async def handle_frames(caller: Caller, frames: int) -> None:
        fairness.bind(caller)
        for _ in range(frames):
            await caller.wait_for_time_slice()
            clock.now += 0.001
            handled.append(caller.allocation.name)
            await asyncio.sleep(0)

    flood = [Metered(handle_frames(caller, 5)) for caller in roles("a", 200)]
    await asyncio.gather(*flood, Metered(handle_frames(roles("b", 1)[0], 1)))
    assert handled.index("b") <= 3
    assert len(handled) == 1_001


def test_busy_tenant_is_throttled_only_while_a_quiet_one_publishes(
    clock: SimpleNamespace, settings: Settings
) -> None:
    settings.SCALABLE_TENANT_TIME_FRACTION = 0.25
    busy, also_busy, quiet = TenantAllocation("a"), TenantAllocation("b"), TenantAllocation("c")
    busy.note_publish()
    busy.charge(10)
    assert not busy.must_wait
    clock.now += 2 * fairness.PROTECTION_SECONDS
    for allocation in (busy, also_busy, busy, also_busy):
        allocation.charge(10)
        allocation.note_publish()
    assert not busy.must_wait
    quiet.note_publish()
    busy.charge(0.1)
    quiet.charge(0.1)
    clock.now += 0.39
    assert (busy.must_wait, quiet.must_wait) == (True, False)
    clock.now += 0.02
    assert not busy.must_wait
    settings.SCALABLE_TENANT_TIME_FRACTION = 1
    busy.charge(10)
    assert not busy.must_wait


async def test_throttled_tenant_gets_a_free_thread_after_its_pause(clock: SimpleNamespace) -> None:
    pool, (busy,) = FairPool("threads", total=8), roles("a", 1)
    busy.allocation.charge(10)
    TenantAllocation("b").note_publish()
    busy.allocation.charge(0.001)
    waiter = asyncio.create_task(pool.reservation(busy).acquire())
    await asyncio.sleep(0)
    assert (pool.used, pool.waiting) == (0, 1)
    clock.now += 1
    await waiter
    assert pool.used == 1


async def test_busy_tenant_runs_one_request_next_to_a_quiet_one() -> None:
    pool, (busy,) = FairPool("threads", total=8, per_busy_tenant=1), roles("a", 1)
    busy.allocation.charge(0.2)
    alone = [request(pool, busy) for _ in range(2)]
    TenantAllocation("b").note_publish()
    waiting = [request(pool, busy) for _ in range(2)]
    assert [each.amount for each in (*alone, *waiting)] == [1, 1, 0, 0]
    for each in alone:
        each.release()
    assert [each.amount for each in waiting] == [1, 0]


async def test_coalesced_read_does_not_wait_for_another_caller() -> None:
    coalescer: ReadCoalescer[None, str] = ReadCoalescer()
    stuck = asyncio.Event()

    async def read() -> str:
        if fairness.current().role == "a0":
            await stuck.wait()
        return fairness.current().role

    async def read_as(tenant: str) -> str:
        fairness.bind(roles(tenant, 1)[0])
        return await coalescer.read(None, read)

    slow = asyncio.create_task(read_as("a"))
    assert await asyncio.create_task(read_as("b")) == "b0"
    stuck.set()
    assert await slow == "a0"
