"""Share a process's time for decoding between tenants (see docs/design/isolation.md).

A budget bounds one step, but a tenant can ask for one step after another. Decoding holds the interpreter
lock, so it delays every other request of the node, whichever thread it runs on.
"""

import threading
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from enum import Enum, auto
from math import inf
from time import monotonic, sleep, thread_time
from typing import TypeVar

from django.db import connection

from scalable.storage.pulsar.catalog import release_connection
from scalable.utils.budget import Budget
from scalable.wire.records.header import peek_uncompressed_bytes

T = TypeVar("T")

SHARE = 0.25
"""The fraction of the time that a tenant may spend on each kind of work, while it has neighbours."""
BURST_CPU_SECONDS = 0.1
NEIGHBOUR_SECONDS = 10.0
"""A tenant has neighbours for this long after another tenant's last message."""
SMALL_BYTES = 64 * 1024
"""Decoding a batch up to this size takes less time than handing back a database connection."""


class Work(Enum):
    """Each kind has its own share, so that a search in the console does not slow the tenant's producers."""

    APPEND = auto()
    DELIVERY = auto()
    SCAN = auto()
    SHIPMENT = auto()


@dataclass(slots=True)
class _Account:
    ready_at: float = -inf
    turn: threading.RLock = field(default_factory=threading.RLock)


class Pacer:
    """Measures each tenant's CPU time, and says how long the tenant must pause to stay within its share."""

    def __init__(self, clock: Callable[[], float] = monotonic) -> None:
        self._clock = clock
        self._accounts: dict[tuple[str, Work], _Account] = defaultdict(_Account)
        self._lock = threading.Lock()
        self._last_tenant, self._last_at, self._other_at = "", -inf, -inf

    def note_traffic(self, tenant: str) -> None:
        """Record that a tenant has published or received messages. Call this from one thread only."""
        if tenant != self._last_tenant:
            self._last_tenant, self._other_at = tenant, self._last_at
        self._last_at = self._clock()

    def has_neighbours(self, tenant: str) -> bool:
        seen_at = self._other_at if tenant == self._last_tenant else self._last_at
        return self._clock() - seen_at < NEIGHBOUR_SECONDS

    def delay_seconds(self, tenant: str, work: Work) -> float:
        account = self._accounts.get((tenant, work))
        return 0.0 if account is None else max(0.0, account.ready_at - self._clock())

    def charge(self, tenant: str, work: Work, cpu_seconds: float) -> None:
        if self.has_neighbours(tenant):
            with self._lock:
                account = self._accounts[tenant, work]
                earliest = self._clock() - cpu_seconds - BURST_CPU_SECONDS / SHARE
                account.ready_at = max(account.ready_at, earliest) + cpu_seconds / SHARE

    def run(self, tenant: str, work: Work, function: Callable[[], T]) -> T:
        """Call a function at once, and charge its CPU time."""
        if not self.has_neighbours(tenant):
            return function()
        started_at = thread_time()
        try:
            return function()
        finally:
            self.charge(tenant, work, thread_time() - started_at)

    @contextmanager
    def turn(self, tenant: str, work: Work) -> Iterator[None]:
        """Block until the tenant is within its share, and none of its other threads has a turn.

        The thread gives up its database connection to wait. In a transaction, it does not wait.
        """
        if connection.in_atomic_block:
            yield
            return
        with self._lock:
            turn = self._accounts[tenant, work].turn
        if not turn.acquire(blocking=False):
            release_connection()
            turn.acquire()
        try:
            if delay_seconds := self.delay_seconds(tenant, work):
                release_connection()
                sleep(delay_seconds)
            yield
        finally:
            turn.release()


pacer = Pacer()


@dataclass(slots=True, kw_only=True)
class Scan(Budget):
    """The budget of a service that decodes batches.

    With a `tenant`, the scan waits for that tenant's turns. Only a request's own thread may do that.
    """

    tenant: str | None = None
    work: Work = Work.SCAN
    _charged_at_cpu: float = field(default_factory=thread_time, init=False)

    @contextmanager
    def decoding(self, batch: bytes) -> Iterator[None]:
        """Charge a batch that the block decodes. The block must not use the database."""
        self.charge(batch)
        if peek_uncompressed_bytes(batch) > SMALL_BYTES:
            release_connection()
        if self.tenant is None:
            yield
            return
        with pacer.turn(self.tenant, self.work):
            try:
                yield
            finally:  # The time since the previous batch includes the query for this one.
                previous, self._charged_at_cpu = self._charged_at_cpu, thread_time()
                pacer.charge(self.tenant, self.work, self._charged_at_cpu - previous)
