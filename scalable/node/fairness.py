"""Divide a node's event loop, threads and memory between tenants, and between the roles of each tenant.

A context variable names the caller on whose behalf code runs. Use everything else here only on the event
loop. See docs/design/isolation.md.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine, Generator, Iterator
from contextvars import Context, ContextVar
from functools import partial
from math import inf
from time import monotonic
from typing import Any, Generic, NamedTuple, Self, TypeVar

from django.conf import settings
from prometheus_client import Counter

from scalable.domain.errors import TooManyRequests

T = TypeVar("T")

TIME_SLICE_SECONDS = 0.002
"""How long a tenant may keep the event loop before it yields to the others."""
TIME_SLICE_BYTES = 64 * 1024
"""How much of a list of batches, uncompressed, a task may process before it waits for its next time slice."""
WAKES_PER_TIME_SLICE = 16
BURST_SECONDS = 1.0
"""A tenant can save up the CPU quota of this much time."""
MAX_PAUSE_SECONDS = 2.0
PROTECTION_SECONDS = 1.0
"""How long a quiet tenant's publish keeps the busy tenants throttled."""
TENANT_WAITING_FACTOR = 4
"""A tenant can have this many times as much waiting as one role."""
RETRY_AFTER_SECONDS = 1.0

PAUSED_SECONDS = Counter(
    "scalable_tenant_paused_seconds",
    "Time for which a busy tenant's work waited, to protect the other tenants.",
    ["tenant"],
    registry=None,
)
REFUSALS = Counter(
    "scalable_pool_refusals", "Work that a full pool refused.", ["pool", "tenant"], registry=None
)


class Caller(NamedTuple):
    """The role is empty for work that the node does by itself, or for several clients at once."""

    role: str
    allocation: TenantAllocation

    async def wait_for_time_slice(self) -> None:
        """Wait until the tenant may use the event loop again. Call it before each frame or request."""
        _step.charge()  # A task that handles buffered frames would otherwise never be charged.
        if self.allocation.must_wait:
            resumed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self.allocation.call_in_time_slice(self, partial(_resolve, resumed))
            await resumed


class BatchPacer:
    """Spreads the work on a list of batches over time slices.

    On a busy node, each wait lasts until every other connection has had its turn. A task that waited before
    each small batch would therefore get far less than one that handles a whole frame.
    """

    def __init__(self) -> None:
        self._slice_bytes = 0

    async def admit(self, size_bytes: int) -> None:
        """Call this before each batch. It waits if the earlier ones have used up the time slice."""
        if self._slice_bytes > TIME_SLICE_BYTES:
            self._slice_bytes = 0
            await current().wait_for_time_slice()
        self._slice_bytes += size_bytes


class FairQueue(Generic[T]):
    """Serves the tenants round-robin, and likewise each tenant's roles. A role's items stay in order."""

    def __init__(self) -> None:
        self._allocations: dict[TenantAllocation, dict[Caller, deque[T]]] = {}
        self._length = 0

    def __len__(self) -> int:
        return self._length

    def __iter__(self) -> Iterator[T]:
        return (item for roles in self._allocations.values() for items in roles.values() for item in items)

    def count_role(self, caller: Caller) -> int:
        roles = self._allocations.get(caller.allocation)
        return len(roles.get(caller, ())) if roles else 0

    def count_allocation(self, allocation: TenantAllocation) -> int:
        return sum(map(len, self._allocations.get(allocation, {}).values()))

    def callers(self, rank: Callable[[TenantAllocation], int]) -> Iterator[Caller]:
        """Yield the waiting callers in round-robin order, starting with the lowest rank."""
        for allocation in sorted(self._allocations, key=rank):
            yield from self._allocations[allocation]

    def put(self, caller: Caller, item: T) -> None:
        self._allocations.setdefault(caller.allocation, {}).setdefault(caller, deque()).append(item)
        self._length += 1

    def pop(self, caller: Caller | None = None) -> T:
        """Remove the oldest item of `caller`, or of whoever is next. That caller then goes to the back."""
        caller = caller or next(iter(next(iter(self._allocations.values()))))
        roles = self._allocations[caller.allocation] = self._allocations.pop(caller.allocation)
        items = roles[caller] = roles.pop(caller)
        item = items[0]
        self.remove(caller, item)
        return item

    def remove(self, caller: Caller, item: T) -> None:
        roles = self._allocations[caller.allocation]
        roles[caller].remove(item)
        self._length -= 1

        if not roles[caller]:
            del roles[caller]
            if not roles:
                del self._allocations[caller.allocation]


# Time


class TenantAllocation:
    """What one tenant gets of the node. It records the time that the tenant uses, and decides when it waits.

    `weight` scales its memory limits. The allocations of the node's own work are not `limited` in time.
    """

    def __init__(self, name: str, *, weight: float = 1, limited: bool = True) -> None:
        self.name, self.weight, self._is_limited = name, weight, limited
        self._slice_seconds = 0.0
        self._ran_at = -inf
        self._spent_until = -inf
        """The time up to which the CPU quota is spent. The tenant is paused while this is in the future."""
        self._waiting: FairQueue[Callable[[], None]] = FairQueue()
        self._serving_loop: asyncio.AbstractEventLoop | None = None

    @property
    def must_wait(self) -> bool:
        return (
            self._serving_loop is not None
            or self._slice_seconds >= TIME_SLICE_SECONDS
            or self._spent_until > monotonic()
        )

    @property
    def is_contended(self) -> bool:
        """Whether another tenant, which uses little time, is publishing."""
        return _quiet_publishers.has_other(self)

    @property
    def is_busy(self) -> bool:
        """Whether the tenant has spent more than half of the CPU quota that it can save up."""
        return self._spent_until >= monotonic() - BURST_SECONDS / 2

    def note_publish(self) -> None:
        """Protect this tenant from the busy ones, unless it is busy itself. Any thread may call this."""
        if self._is_limited and not self.is_busy:
            _quiet_publishers.add(self, monotonic() + PROTECTION_SECONDS)

    def charge(self, seconds: float) -> None:
        """Record time that a thread or the database spent for this tenant."""
        fraction, now = settings.SCALABLE_TENANT_TIME_FRACTION, monotonic()
        if self._is_limited and fraction < 1:
            until = max(self._spent_until, now - BURST_SECONDS) + seconds / fraction
            if until > now:
                until = min(until, now + MAX_PAUSE_SECONDS) if self.is_contended else now
            self._spent_until = until

    def charge_loop(self, started_at: float) -> None:
        """Record that the event loop has worked for this tenant since `started_at` (monotonic seconds)."""
        if self._is_limited:
            if started_at - self._ran_at > TIME_SLICE_SECONDS:
                self._slice_seconds = 0
            now = self._ran_at = monotonic()
            self._slice_seconds += now - started_at
            self.charge(now - started_at)

    def call_in_time_slice(self, caller: Caller, callback: Callable[[], None], *, once: bool = False) -> None:
        """Run `callback` in a later time slice. With `once`, do nothing if `caller` is already waiting."""
        if not (once and self._waiting.count_role(caller)):
            self._waiting.put(caller, callback)
        if self._serving_loop is not asyncio.get_running_loop():
            self._schedule()

    def _schedule(self) -> None:
        loop = self._serving_loop = asyncio.get_running_loop()
        if (pause_seconds := self._spent_until - monotonic()) > 0:
            PAUSED_SECONDS.labels(self.name).inc(pause_seconds)
            loop.call_later(pause_seconds, self._serve, context=Context())
        else:
            loop.call_soon(self._serve, context=Context())

    def _serve(self) -> None:
        self._slice_seconds = 0
        try:
            # The work is charged only after it has run, so a throttled tenant must start it piece by piece.
            for _ in range(1 if self.is_contended else WAKES_PER_TIME_SLICE):
                if (
                    self._waiting
                    and self._slice_seconds < TIME_SLICE_SECONDS
                    and self._spent_until <= monotonic()
                ):
                    self._waiting.pop()()
        finally:
            self._serving_loop = None
            if self._waiting:
                self._schedule()


class _QuietPublishers:
    """Remembers the last two, which is enough to tell any tenant whether there is another."""

    def __init__(self) -> None:
        self._last: tuple[TenantAllocation | None, float] = (None, -inf)
        self._previous: tuple[TenantAllocation | None, float] = (None, -inf)

    def add(self, allocation: TenantAllocation, until: float) -> None:
        if self._last[0] is not allocation:
            self._previous = self._last
        self._last = allocation, until

    def has_other(self, allocation: TenantAllocation) -> bool:
        _, until = self._previous if self._last[0] is allocation else self._last
        return until > monotonic()


_quiet_publishers = _QuietPublishers()

NODE = Caller("", TenantAllocation("(node)", limited=False))
_current: ContextVar[Caller] = ContextVar("scalable_caller", default=NODE)
_is_refusable = ContextVar("scalable_is_refusable", default=True)

current = _current.get
"""Return the caller of this task or thread. Work that nobody has bound belongs to the node."""


def bind(caller: Caller) -> None:
    """Attribute the rest of this task to `caller`, including the tasks and calls that it starts."""
    _current.set(caller)


def set_refusable(is_refusable: bool) -> None:
    """Decide whether a full queue refuses the rest of this task, and the tasks that it starts.

    Work that is not refusable needs another bound, such as the number of connections.
    """
    _is_refusable.set(is_refusable)


def shared_context(allocation: TenantAllocation | None = None) -> Context:
    """Return a context for a task that serves several clients of a tenant, by default the current one.

    No role's backlog delays such a task, and it is never refused. It inherits no log context either.
    """
    context = Context()
    context.run(bind, Caller("", allocation or current().allocation))
    return context


class _Step:
    """The running step of a metered coroutine, if there is one."""

    started_at: float | None = None

    def charge(self) -> None:
        if self.started_at is not None:
            current().allocation.charge_loop(self.started_at)
            self.started_at = monotonic()


_step = _Step()


class Metered(Coroutine[Any, Any, T]):
    """Runs a coroutine, and charges its caller for the time that it keeps the event loop busy."""

    __slots__ = ("_work",)

    def __init__(self, work: Coroutine[Any, Any, T]) -> None:
        self._work = work

    def send(self, value: Any = None) -> Any:
        _step.started_at = monotonic()
        try:
            return self._work.send(value)
        finally:
            _step.charge()
            _step.started_at = None

    __next__ = send

    def throw(self, *error: Any) -> Any:
        return self._work.throw(*error)

    def close(self) -> None:
        self._work.close()

    def __await__(self) -> Generator[Any, None, T]:
        return self  # type: ignore[return-value]  # It has the methods of a generator.


# Threads and memory


class FairPool:
    """A limited amount, such as threads or bytes, that callers reserve.

    A caller that is below its limits gets all that it asks for, so nothing is too large to be served.
    The last quarter is kept for tenants that have less than `floor`. The tenant that has least goes first.
    Likewise, a tenant's roles have `per_role` together, and the rest is kept for those below `floor`.
    `waiting_per_role` needs no limit if each connection waits for at most one reservation.
    `per_busy_tenant` applies next to a quiet tenant. It limits the work that has not been charged yet.
    """

    def __init__(
        self,
        name: str,
        *,
        total: int,
        per_tenant: float = inf,
        per_busy_tenant: float = inf,
        per_role: float = inf,
        floor: int = 1,
        waiting_per_role: float = inf,
    ) -> None:
        self.name, self.total, self.used = name, total, 0
        self._per_tenant, self._per_role, self._floor = per_tenant, per_role, floor
        self._per_busy_tenant, self._waiting_per_role = per_busy_tenant, waiting_per_role
        self._common = total - max(1, total // 4)
        self._by_allocation: dict[TenantAllocation, int] = {}
        self._by_role: dict[Caller, int] = {}
        self._waiting: FairQueue[Reservation] = FairQueue()
        pools[name] = self

    @property
    def waiting(self) -> int:
        return len(self._waiting)

    def reservation(self, caller: Caller | None = None) -> Reservation:
        """Return an empty reservation, by default for the current caller."""
        return Reservation(self, caller or current())

    def has_room(self, caller: Caller) -> bool:
        return self._find_limit(caller) is None

    async def wait_for_room(self) -> None:
        """Wait until the current caller is below its limits. This reserves nothing."""
        while not self.has_room(current()):
            await self.reservation().acquire(0)

    def check_room(self, caller: Caller) -> None:
        """Raise TooManyRequests if the caller has reached a limit."""
        if reached := self._find_limit(caller):
            level, limit = reached
            raise refusal(caller, self.name, f"{self.name} per {level}", limit)

    def _find_limit(self, caller: Caller) -> tuple[str, float] | None:
        used, weight = self._by_allocation.get(caller.allocation, 0), caller.allocation.weight
        if self.used >= (self.total if used < self._floor else self._common):
            return "node", self.total
        if used >= self._per_role * weight and self._by_role.get(caller, 0) >= self._floor:
            return "role", self._per_role * weight
        if used >= self._per_busy_tenant and caller.allocation.is_busy and caller.allocation.is_contended:
            return "busy tenant", self._per_busy_tenant
        if used >= self._per_tenant * weight:
            return "tenant", self._per_tenant * weight
        return None

    def _add(self, caller: Caller, amount: int) -> None:
        self.used += amount
        add_count(self._by_allocation, caller.allocation, amount)
        add_count(self._by_role, caller, amount)

        if amount < 0 and self._waiting:
            self._dispatch()

    def _can_grant(self, caller: Caller) -> bool:
        return not (
            self._waiting.count_role(caller) or caller.allocation.must_wait or self._find_limit(caller)
        )

    def _enqueue(self, reservation: Reservation) -> None:
        caller, per_role = reservation.caller, self._waiting_per_role
        if caller.role and len(self._waiting) >= per_role and _is_refusable.get():
            if self._waiting.count_role(caller) >= per_role:
                raise refusal(caller, self.name, f"waits for {self.name} per role", per_role)
            if self._waiting.count_allocation(caller.allocation) >= (
                per_tenant := TENANT_WAITING_FACTOR * per_role
            ):
                raise refusal(caller, self.name, f"waits for {self.name} per tenant", per_tenant)
        self._waiting.put(caller, reservation)
        if self.has_room(caller):
            self._dispatch_later(caller.allocation)

    def _dispatch(self, scheduled: TenantAllocation | None = None) -> None:
        while caller := self._find_next(scheduled):
            if caller.allocation is scheduled:
                scheduled = None
            self._waiting.pop(caller)._grant()

    def _find_next(self, scheduled: TenantAllocation | None) -> Caller | None:
        for caller in self._waiting.callers(lambda allocation: self._by_allocation.get(allocation, 0)):
            if self.has_room(caller):
                if caller.allocation is scheduled or not caller.allocation.must_wait:
                    return caller
                self._dispatch_later(caller.allocation)
        return None

    def _dispatch_later(self, allocation: TenantAllocation) -> None:
        allocation.call_in_time_slice(
            Caller(f"pool {id(self)}", allocation), partial(self._dispatch, allocation), once=True
        )


class Reservation:
    """The part of a pool that one connection or call has. A `with` block releases it at the end."""

    __slots__ = ("_pool", "_request", "amount", "caller")

    def __init__(self, pool: FairPool, caller: Caller) -> None:
        self._pool, self.caller, self.amount = pool, caller, 0
        self._request: tuple[int, Callable[[], None]] | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.release()

    async def acquire(self, amount: int = 1) -> None:
        """Wait for room and for the caller's time slice, then add `amount`. Raises as `request` does."""
        if self._pool._can_grant(self.caller):
            self.resize(self.amount + amount)
            return

        granted: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._wait(amount, partial(_resolve, granted))
        try:
            await granted
        except asyncio.CancelledError:
            self.release()
            raise

    def request(self, amount: int, on_granted: Callable[[], None]) -> bool:
        """Add `amount` and return True, or return False and call `on_granted` once it has been added.

        Raises TooManyRequests if the task is refusable, and its role or tenant has too many requests waiting.
        """
        if is_granted := self._pool._can_grant(self.caller):
            self.resize(self.amount + amount)
        else:
            self._wait(amount, on_granted)
        return is_granted

    def resize_or_refuse(self, amount: int) -> None:
        """Like `resize`, but raise TooManyRequests instead of growing once a limit is reached."""
        if amount > self.amount:
            self._pool.check_room(self.caller)
        self.resize(amount)

    def resize(self, amount: int) -> None:
        """Record what is in use, whatever the limits are."""
        if change := amount - self.amount:
            self.amount = amount
            self._pool._add(self.caller, change)

    def release(self) -> None:
        """Give everything back, and withdraw a waiting request."""
        if self._request is not None:
            self._request = None
            self._pool._waiting.remove(self.caller, self)
        self.resize(0)

    def _wait(self, amount: int, on_granted: Callable[[], None]) -> None:
        self._pool._enqueue(self)
        self._request = amount, on_granted

    def _grant(self) -> None:
        assert self._request is not None
        (amount, on_granted), self._request = self._request, None
        self.resize(self.amount + amount)
        on_granted()


pools: dict[str, FairPool] = {}
"""The pools of this process by name, for the metrics."""


def refusal(caller: Caller, pool: str, limit_name: str, limit: float) -> TooManyRequests:
    """Count a refusal and return its error."""
    REFUSALS.labels(pool, caller.allocation.name).inc()
    return TooManyRequests(limit=int(limit), limit_name=limit_name, retry_after_seconds=RETRY_AFTER_SECONDS)


def add_count(counts: dict[T, int], key: T, amount: int) -> None:
    """Add to a count, and drop its key at zero."""
    if count := counts.get(key, 0) + amount:
        counts[key] = count
    else:
        counts.pop(key, None)


def _resolve(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)
