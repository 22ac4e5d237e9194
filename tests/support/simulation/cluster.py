"""Connect the SDK to the node's real sessions, through sockets and service calls with random delays."""

import asyncio
import sys
import time
from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from functools import cache, partial
from itertools import count
from random import Random
from types import ModuleType, SimpleNamespace
from typing import Any

import pytest
from django.conf import settings
from websockets.exceptions import ConnectionClosed
from websockets.frames import Close as CloseFrame
from websockets.protocol import State

from scalable import events
from scalable.api.sessions import base, controller, lifetime
from scalable.api.sessions import pending as pending_session
from scalable.api.sessions.stream import dispatcher
from scalable.api.sessions.stream.reader import SegmentReader
from scalable.api.ws.sessions import ConsumeSocket, ControllerSocket
from scalable.client import connection
from scalable.client.worker import handler, worker
from scalable.domain.access import Subject
from scalable.domain.errors import ScalableError
from scalable.metadata import disconnections, pending
from scalable.node.coalescing import CoalescedServices, GroupedCalls
from scalable.node.delivery import PageRead
from scalable.node.leader import SessionTracker
from scalable.node.notifier import Watch, notifier, subscription_key
from scalable.node.runtime import SESSIONS_SECONDS, node
from scalable.node.tail_cache import TailCache
from scalable.services.controller import balancer, sessions
from scalable.services.subscriptions.reconcile import reconcile_subscription
from scalable.storage.registry import get_storage
from scalable.storage.types import ReadResult, SegmentKey
from scalable.utils.budget import Budget
from scalable.wire.frames import Close, Delivery, Frame, Hello, Welcome, decode, encode, encode_delivery
from tests.support.simulation.clock import TICK_SECONDS, VirtualLoop, process
from tests.support.simulation.memory import SUBSCRIPTION
from tests.support.simulation.stores import URLS, Store

GRACE_SECONDS = 20
WELCOME = Welcome(protocol=1, node="simulated", max_frame_bytes=2**20, max_message_bytes=2**20)


@contextmanager
def blocking() -> Iterator[None]:
    """Let Django use this thread's database connection, which it hides from a running event loop."""
    loop = asyncio._get_running_loop()
    asyncio._set_running_loop(None)
    try:
        yield
    finally:
        asyncio._set_running_loop(loop)


class Cluster:
    """Two nodes, of which the first is the leader. They share the `node` of this process."""

    def __init__(self, loop: VirtualLoop, store: Store, random: Random, max_delay_seconds: float) -> None:
        self.loop, self.store = loop, store
        self._random, self._max_delay_seconds = random, max_delay_seconds
        self.sockets: list[Socket] = []
        self.unreachable: set[object] = set()
        """The processes that cannot connect."""
        self.readers = _Readers()
        self.on_frame: Callable[[Socket, str, object], None] = _ignore
        self.on_assignment: Callable[[], None] = _ignore
        self.on_expired: Callable[[Collection[str]], None] = _ignore

    def cut_off(self, owner: object) -> None:
        self.unreachable.add(owner)
        for socket in self.sockets:
            if socket.owner is owner:
                socket.abort()

    def draw_delay(self) -> float:
        """Most steps are quick, so that they overtake the few slow ones."""
        return self._max_delay_seconds * self._random.random() ** 8

    def install(self, patch: pytest.MonkeyPatch) -> None:
        self._make_repeatable(patch)
        for target, name, value in (
            (settings, "SCALABLE_NODE_URL", URLS[0]),
            (settings, "SCALABLE_SESSION_GRACE_SECONDS", GRACE_SECONDS),
            (connection, "_connect", self._connect),
            (connection, "detach_in_children", _ignore),
            (handler, "find_databases", _ignore),
            (worker, "_exit_later_if", _ignore),
            (events, "publish", self._publish),
            (disconnections, "take", lambda *_: {}),  # No scenario has an operator.
            (node, "call", self._call),
            (node, "leader", SessionTracker(call=self._call, clock=self.loop.time)),
            (node, "coalesced", CoalescedServices(self._call)),
            (GroupedCalls, "call", lambda _, __, *call, **options: self._call(*call, **options)),
            (node, "cursors", SimpleNamespace(try_write=_skip)),
            (lifetime, "Metered", lambda work: work),
            (base.SubscriptionSession, "_watch_topic", _skip),
            (controller, "take_turn", lambda **_: nullcontext()),
            (dispatcher, "tail_cache", self.readers),
            (notifier, "_watches", {}),  # A failed run leaves its readers subscribed.
            (dispatcher, "DeliveryStages", _Stages),
            (pending_session, "DeliveryStages", _Stages),
            (pending_session, "_locks", {}),
        ):
            patch.setattr(target, name, value)
        sweep = partial(self._call, reconcile_subscription, subscription_id=self.store.subscription_id)
        for seconds, step in (
            (balancer.INTERVAL_SECONDS, partial(node._balance_key_ranges, balancer.Balancer())),
            (SESSIONS_SECONDS, partial(node.leader.sweep, node_id=node.id)),
            (settings.SCALABLE_WATCH_RESYNC_SECONDS, sweep),
        ):
            self.loop.spawn(_repeat(seconds, step))

    def _make_repeatable(self, patch: pytest.MonkeyPatch) -> None:
        """Replace the clocks, the random numbers, the CPU budgets and the order of sets of objects."""
        for module in _list_timed_modules():
            patch.setattr(module, "monotonic", self.loop.time)
        patch.setattr("scalable.node.runtime.time", SimpleNamespace(monotonic=self.loop.time))
        read_member, numbers = pending.read_member, count()

        def read_member_now(subscription_id: int, consumer: str) -> pending.Member | None:
            member = read_member(subscription_id, consumer)
            return member and member._replace(now_ms=int(self.loop.time() * 1_000))

        patch.setattr(pending, "read_member", read_member_now)
        patch.setattr(connection, "random", self._random)
        patch.setattr(Budget, "is_spent", False)
        for kind in (Watch, SegmentReader):
            patch.setattr(kind, "__hash__", lambda it: it.__dict__.setdefault("number", next(numbers)))

    async def _call(self, function: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        """A call is atomic, but it can start late, and its result can be outdated when it arrives."""
        if (chance := self._random.random()) < 0.1:
            await asyncio.sleep(self.draw_delay())
        with blocking():
            result = function(*arguments, **options)
        if function is sessions.remove_consumers and options["vanished"]:
            self.on_expired(options["consumers"])
        if chance > 0.9:
            await asyncio.sleep(self.draw_delay())
        return result

    def _publish(self, event: object) -> None:
        if isinstance(event, events.AssignmentChanged):
            self.on_assignment()
            self.notify()

    def notify(self) -> None:
        self.loop.call_later(self.draw_delay(), notifier.fire, subscription_key(self.store.subscription_id))

    async def _connect(self, _: object, url: str) -> Socket:
        await asyncio.sleep(self.draw_delay())
        if process.get() in self.unreachable:
            raise ConnectionRefusedError
        self.sockets.append(socket := Socket(self, is_controller="/controller/" in url))
        self.loop.spawn(socket.serve())
        return socket


class _Pipe:
    """One direction of a socket. It delays frames, but keeps their order."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster, self._last_at = cluster, 0.0
        self.arrived: asyncio.Queue[Any] = asyncio.Queue()

    def put(self, item: object) -> None:
        loop = self._cluster.loop
        self._last_at = max(self._last_at + TICK_SECONDS, loop.time() + self._cluster.draw_delay())
        loop.call_at(self._last_at, self.arrived.put_nowait, item)


class Socket:
    """A WebSocket for the SDK, and a sink for the session."""

    has_capacity = True

    def __init__(self, cluster: Cluster, *, is_controller: bool) -> None:
        self._cluster, self.is_controller, self.owner = cluster, is_controller, process.get()
        self._up, self._down = _Pipe(cluster), _Pipe(cluster)
        self.state, self.is_ended, self.transport = State.OPEN, False, self

    def abort(self) -> None:
        """Lose the frames on their way to the client. Those on their way to the server still arrive."""
        self._down.arrived.put_nowait(None)
        self._up.put(None)

    # The client's side

    async def send(self, data: str) -> None:
        self._up.put(data)

    async def recv(self) -> str | bytes:
        if self.state is State.CLOSED:
            raise ConnectionClosed(None, None)
        if isinstance(data := await self._down.arrived.get(), str | bytes):
            self._cluster.on_frame(self, "gets", data)
            return data
        self.state = State.CLOSED
        raise ConnectionClosed(data, None)

    async def close(self) -> None:
        self.abort()

    # The server's side

    async def serve(self) -> None:
        kind: Any = ControllerSocket if self.is_controller else ConsumeSocket
        session = kind.session_class(
            self, Subject("simulation", superuser=True), self._cluster.store.topic, SUBSCRIPTION
        )
        try:
            while (data := await self._up.arrived.get()) and not self.is_ended:
                self._cluster.on_frame(self, "has sent", data)
                if isinstance(frame := decode(kind.frames, data), Hello):
                    await session.open(frame)
                    self.push(WELCOME)
                elif not isinstance(frame, Close):
                    await session.receive(frame)
            await asyncio.sleep(0)  # As on a real socket, the tasks of the last frame start before the end.
        except ScalableError as error:
            session.fail(error)
        finally:
            self._cluster.sockets.remove(self)
            self.is_ended = True
            await session.release()

    def push(self, frame: Frame) -> None:
        self._down.put(encode(frame))

    def deliver(self, deliveries: Sequence[Delivery]) -> None:
        self._down.put(encode_delivery(*deliveries))

    def end(self, error: ScalableError | None = None) -> None:
        self.is_ended = True
        self._down.put(CloseFrame(4000, error.code) if error else CloseFrame(1000, ""))
        self._up.put(None)

    async def wait_until_ready(self) -> None:
        pass


class _Readers(TailCache):
    """The tail cache of a node that learns of all appends from notifications."""

    def wake(self, segment_id: int) -> None:
        for key in self._tails:
            if key.endswith(f":{segment_id}"):
                self.notify(key)


def _ignore(*_: object, **__: object) -> None:
    pass


async def _skip(*_: object, **__: object) -> None:
    pass


class _Stages:
    """Replaces `DeliveryStages`, without pauses, rate limits and statistics."""

    is_filtered = is_paused = is_limited = False
    rate_limit = None
    __init__ = record = _ignore
    wait_for_room = _skip

    def measure_room(self) -> tuple[int, int]:
        return sys.maxsize, sys.maxsize

    async def read(self, read: PageRead, *_: object, **__: object) -> list[ReadResult]:
        return await node.call(
            lambda: [
                get_storage().read(
                    SegmentKey(read.incarnation, segment_id),
                    offset=offset,
                    max_bytes=read.max_bytes,
                    max_batches=max_messages or read.max_batches,
                )
                for segment_id, offset, max_messages in read.requests
            ]
        )


async def _repeat(seconds: float, step: Callable[[], Awaitable[object]]) -> None:
    while True:
        await asyncio.sleep(seconds)
        await step()


@cache
def _list_timed_modules() -> list[ModuleType]:
    prefixes = "scalable.client.", "scalable.api.sessions.", "scalable.services.controller."
    modules = (module for name, module in sys.modules.items() if name.startswith(prefixes))
    return [module for module in modules if vars(module).get("monotonic") is time.monotonic]
