"""Divide a node's event loop, threads and memory between tenants, and between the roles of each tenant.

A *caller* is a role together with its tenant's *allocation*. A context variable names the caller on whose
behalf code runs. Three mechanisms keep a caller from delaying the others:

* **Time slices.** After a tenant has used the event loop for 2 ms, its work waits for a later iteration.
* **The CPU quota.** A tenant earns a fraction of the elapsed time, and can save up a second's worth. It is
  *busy* if it has spent over half of that, and *quiet* otherwise. It is *contended* while another, quiet
  tenant is publishing. Only a contended tenant is paused when its quota is spent.
* **Pools.** A `FairPool` hands out threads or bytes as `Reservation`s, within limits per role and tenant.

Apart from the context variable, use this module only on the event loop. See docs/design/security.md.
"""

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
"""The most waiting callbacks of a tenant that one time slice runs."""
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
        for roles in self._allocations.values():
            for items in roles.values():
                yield from items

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
        if caller is None:
            first_roles = next(iter(self._allocations.values()))
            caller = next(iter(first_roles))

        # Inserting a key again moves it to the end of its dict.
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
        self.name = name
        self.weight = weight
        self._is_limited = limited

        self._slice_seconds = 0.0
        """How much of the current time slice the tenant has used."""
        self._ran_at: float | None = None
        """When the event loop last finished work for the tenant."""
        self._spent_until = -inf
        """The time up to which the CPU quota is spent. The tenant is paused while this is in the future."""

        self._waiting: FairQueue[Callable[[], None]] = FairQueue()
        self._serving_loop: asyncio.AbstractEventLoop | None = None
        """The event loop on which `_serve` is scheduled or running, if any."""

    @property
    def must_wait(self) -> bool:
        """Whether the tenant has earlier work waiting, or has used up its time slice or its CPU quota."""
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
        """Record time that a thread or the database spent for this tenant.

        With a quota of a quarter, 10 ms of work spend what the tenant earns in 40 ms.
        """
        fraction = settings.SCALABLE_TENANT_TIME_FRACTION
        if not self._is_limited or fraction >= 1:
            return

        now = monotonic()
        spent_until = max(self._spent_until, now - BURST_SECONDS) + seconds / fraction
        if spent_until > now:
            # A tenant that delays no quiet one may overspend without a pause.
            max_pause_seconds = MAX_PAUSE_SECONDS if self.is_contended else 0
            spent_until = min(spent_until, now + max_pause_seconds)
        self._spent_until = spent_until

    def charge_loop(self, started_at: float) -> None:
        """Record that the event loop has worked for this tenant since `started_at` (monotonic seconds)."""
        if not self._is_limited:
            return

        # After a break as long as a time slice, a new slice begins.
        if self._ran_at is None or started_at - self._ran_at > TIME_SLICE_SECONDS:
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
        """Start a new time slice, and run waiting callbacks while it lasts."""
        self._slice_seconds = 0
        try:
            # The work is charged only after it has run, so a throttled tenant must start it piece by piece.
            for _ in range(1 if self.is_contended else WAKES_PER_TIME_SLICE):
                has_time = self._slice_seconds < TIME_SLICE_SECONDS and self._spent_until <= monotonic()
                if not (self._waiting and has_time):
                    break
                callback = self._waiting.pop()
                callback()
        finally:
            self._serving_loop = None
            if self._waiting:
                self._schedule()


class _QuietPublishers:
    """The last two quiet tenants that have published. That tells any tenant whether there is another."""

    def __init__(self) -> None:
        # Each is an allocation, and the time until which it is protected.
        self._last: tuple[TenantAllocation, float] | None = None
        self._previous: tuple[TenantAllocation, float] | None = None

    def add(self, allocation: TenantAllocation, until: float) -> None:
        if self._last is not None:
            last_allocation, _ = self._last
            if last_allocation is not allocation:
                self._previous = self._last
        self._last = allocation, until

    def has_other(self, allocation: TenantAllocation) -> bool:
        for publisher in (self._last, self._previous):
            if publisher is None:
                break
            other_allocation, protected_until = publisher
            if other_allocation is not allocation:
                return protected_until > monotonic()
        return False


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
    """When the running `Metered` coroutine was resumed or last charged. None if no such coroutine runs."""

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

    A caller that is below its limits gets all that it asks for, so nothing is too large to be served. Among
    the waiting callers, the tenant that has least goes first.

    Args:
        total: The size of the pool. Its last quarter is kept for tenants that have less than `floor`.
        per_tenant: The limit of a tenant.
        per_busy_tenant: The limit of a busy tenant next to a quiet one. It bounds the work that is not
            charged yet.
        per_role: Once a tenant's roles have this much together, only those below `floor` get more.
        floor: A tenant or role with less than this may use what is kept back from the others.
        waiting_per_role: How many reservations a role may have waiting. It needs no limit if each connection
            waits for at most one.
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
        self.name = name
        self.total = total
        self._common = total - max(1, total // 4)
        """The part of the pool that every tenant may use."""
        self._per_tenant = per_tenant
        self._per_busy_tenant = per_busy_tenant
        self._per_role = per_role
        self._floor = floor
        self._waiting_per_role = waiting_per_role

        self.used = 0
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
            await self.reservation().acquire(0)  # An amount of 0 waits in the queue, but takes nothing.

    def check_room(self, caller: Caller) -> None:
        """Raise TooManyRequests if the caller has reached a limit."""
        if reached := self._find_limit(caller):
            level, limit = reached
            raise refusal(caller, self.name, f"{self.name} per {level}", limit)

    def _find_limit(self, caller: Caller) -> tuple[str, float] | None:
        """Return the level and the value of a limit that the caller has reached, if any."""
        allocation = caller.allocation
        tenant_used = self._by_allocation.get(allocation, 0)

        node_limit = self.total if tenant_used < self._floor else self._common
        if self.used >= node_limit:
            return "node", self.total

        # The role limit counts the whole tenant's use, so that the rest stays free for roles that use little.
        role_limit = self._per_role * allocation.weight
        if tenant_used >= role_limit and self._by_role.get(caller, 0) >= self._floor:
            return "role", role_limit

        if tenant_used >= self._per_busy_tenant and allocation.is_busy and allocation.is_contended:
            return "busy tenant", self._per_busy_tenant

        tenant_limit = self._per_tenant * allocation.weight
        if tenant_used >= tenant_limit:
            return "tenant", tenant_limit
        return None

    def _add(self, caller: Caller, amount: int) -> None:
        self.used += amount
        add_count(self._by_allocation, caller.allocation, amount)
        add_count(self._by_role, caller, amount)

        if amount < 0 and self._waiting:
            self._dispatch()

    def _can_grant(self, caller: Caller) -> bool:
        """Return whether a caller has time and room, and no earlier request that is still waiting."""
        return not (
            self._waiting.count_role(caller) or caller.allocation.must_wait or self._find_limit(caller)
        )

    def _enqueue(self, reservation: Reservation) -> None:
        """Let a reservation wait. Raises TooManyRequests if its role or tenant has too many waiting."""
        caller = reservation.caller
        # The node's own work has no role, and is never refused.
        if caller.role and len(self._waiting) >= self._waiting_per_role and _is_refusable.get():
            self._check_waiting_limits(caller)

        self._waiting.put(caller, reservation)
        if self.has_room(caller):  # It waits only for time, so no release would dispatch it.
            self._dispatch_later(caller.allocation)

    def _check_waiting_limits(self, caller: Caller) -> None:
        role_limit = self._waiting_per_role
        if self._waiting.count_role(caller) >= role_limit:
            raise refusal(caller, self.name, f"waits for {self.name} per role", role_limit)

        tenant_limit = TENANT_WAITING_FACTOR * role_limit
        if self._waiting.count_allocation(caller.allocation) >= tenant_limit:
            raise refusal(caller, self.name, f"waits for {self.name} per tenant", tenant_limit)

    def _dispatch(self, in_time_slice: TenantAllocation | None = None) -> None:
        """Grant the waiting reservations whose callers have room and time.

        `in_time_slice` is the tenant whose time slice makes this call. It gets one grant without a new wait.
        """
        while caller := self._find_next(in_time_slice):
            if caller.allocation is in_time_slice:
                in_time_slice = None
            reservation = self._waiting.pop(caller)
            reservation._grant()

    def _find_next(self, in_time_slice: TenantAllocation | None) -> Caller | None:
        """Return the next caller to serve. Those that have room, but no time, get a later dispatch."""
        for caller in self._waiting.callers(rank=lambda allocation: self._by_allocation.get(allocation, 0)):
            if not self.has_room(caller):
                continue
            if caller.allocation is in_time_slice or not caller.allocation.must_wait:
                return caller
            self._dispatch_later(caller.allocation)
        return None

    def _dispatch_later(self, allocation: TenantAllocation) -> None:
        # The pool waits like one more role of the tenant, so it has at most one place in the tenant's queue.
        pool_as_caller = Caller(f"pool {id(self)}", allocation)
        allocation.call_in_time_slice(pool_as_caller, partial(self._dispatch, allocation), once=True)


class Reservation:
    """The part of a pool that one connection or call has. A `with` block releases it at the end."""

    __slots__ = ("_pool", "_request", "amount", "caller")

    def __init__(self, pool: FairPool, caller: Caller) -> None:
        self._pool = pool
        self.caller = caller
        self.amount = 0
        self._request: tuple[int, Callable[[], None]] | None = None
        """While the reservation waits: the amount to add, and the function to call then."""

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
        if self._pool._can_grant(self.caller):
            self.resize(self.amount + amount)
            return True

        self._wait(amount, on_granted)
        return False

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
        amount, on_granted = self._request
        self._request = None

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
