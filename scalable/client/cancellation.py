"""Protect an asyncio client's clean-up from cancellations. See docs/design/failures.md#cancellation.

* A client's background tasks are *hidden*: `asyncio.all_tasks` does not list them. A *sweep*, which cancels
  all tasks as at the end of `asyncio.run`, therefore leaves the connections that the clean-up needs.
* `finish` runs a clean-up in a hidden task, and passes the caller's cancellation on only afterwards.
* Each event loop with open clients has one visible task. If a sweep cancels it, it closes the clients that
  the application has left open.
* A second Ctrl-C ends all hidden tasks at once.
"""

import asyncio
import sys
from collections.abc import Callable, Coroutine, Iterable
from contextlib import AbstractContextManager, nullcontext
from contextvars import Context
from enum import IntEnum, auto
from functools import partial
from traceback import walk_tb
from typing import Any, TypeVar
from weakref import WeakSet

from scalable.client.logs import LockFreeLogger

T = TypeVar("T")

APPLICATION_WAIT_SECONDS = 5.0
"""How long the application's tasks may still use their clients after a sweep, without closing one."""
CLOSER_NAME = "open scalable clients"

logger = LockFreeLogger("scalable.client")

_spawned: WeakSet[asyncio.Task[Any]] = WeakSet()
_waiting: WeakSet[asyncio.Task[Any]] = WeakSet()
"""The cancelled tasks that wait in `finish`."""

# Hidden tasks

hide = asyncio._unregister_task
reveal = asyncio._register_task


def spawn(work: Coroutine[Any, Any, T], **options: Any) -> asyncio.Task[T]:
    """Like `asyncio.create_task`, but hide the task. Its owner must end it."""
    task = asyncio.create_task(work, **options)
    hide(task)
    _spawned.add(task)
    return task


async def run_all(works: Iterable[Coroutine[Any, Any, object]]) -> None:
    """Like `asyncio.gather`, but in hidden tasks."""
    await asyncio.gather(*map(spawn, works))


# Clean-up


async def finish(
    cleanup: Coroutine[Any, Any, T],
    *,
    grace_seconds: float | None = None,
    on_cancel: Callable[[], object] | None = None,
) -> T:
    """Run a clean-up to its end, however often the caller is cancelled. Then raise that cancellation.

    Args:
        cleanup: Runs in a task of its own. Without `grace_seconds`, it must limit its own time.
        grace_seconds: How long after the caller's first cancellation to cancel the clean-up itself.
        on_cancel: Called at the caller's first cancellation.
    """
    task = spawn(_catching_exit(cleanup))
    task.add_done_callback(lambda _: cleanup.close())  # The task may be cancelled before its first step.
    _check_for_second_ctrl_c(task.get_loop())

    try:
        await asyncio.wait([task])
    except asyncio.CancelledError:
        if on_cancel is not None:
            on_cancel()
        latest = await _wait_regardless(task, grace_seconds)

        if not task.cancelled() and (error := task.exception()) is not None:
            logger.warning("A cancelled call has failed: %s", str(error) or repr(error))
        elif not task.cancelled():
            _raise_if_exit(task.result())
        if latest is not None:
            raise latest from None
        raise

    return _raise_if_exit(task.result())


async def _catching_exit(cleanup: Coroutine[Any, Any, T]) -> T | KeyboardInterrupt | SystemExit:
    """A task would pass these exceptions to the event loop, past the caller's handlers."""
    try:
        return await cleanup
    except (KeyboardInterrupt, SystemExit) as error:
        return error


def _raise_if_exit(outcome: T | KeyboardInterrupt | SystemExit) -> T:
    if isinstance(outcome, KeyboardInterrupt | SystemExit):
        raise outcome
    return outcome


async def _wait_regardless(
    task: asyncio.Task[Any], grace_seconds: float | None
) -> asyncio.CancelledError | None:
    """Wait in a cancelled task until `task` has ended. Return the last further cancellation, if any."""
    loop = task.get_loop()
    if grace_seconds is not None:
        timer = loop.call_later(grace_seconds, task.cancel)
        task.add_done_callback(lambda _: timer.cancel())

    caller = asyncio.current_task()
    assert caller is not None
    _waiting.add(caller)

    latest = None
    with _shield_from_anyio():
        while not task.done():
            _check_for_second_ctrl_c(loop)
            try:
                await asyncio.wait([task])
            except asyncio.CancelledError as cancellation:
                latest = cancellation

    _waiting.discard(caller)
    return latest


def _shield_from_anyio() -> AbstractContextManager[object]:
    """A cancel scope would cancel the wait in every iteration of the event loop, which takes a whole core."""
    anyio = sys.modules.get("anyio")
    return nullcontext() if anyio is None else anyio.CancelScope(shield=True)


# A second Ctrl-C


def _check_for_second_ctrl_c(loop: asyncio.AbstractEventLoop) -> None:
    """End the hidden tasks if the caller, or the code that runs the loop, is handling a second Ctrl-C."""

    def check() -> None:
        if _is_second_ctrl_c(sys.exception(), loop):
            _cancel_hidden_tasks(loop)

    check()
    loop.call_soon(check)  # In a task, an exception of that task can cover the interrupt.


def _is_second_ctrl_c(error: BaseException | None, loop: asyncio.AbstractEventLoop) -> bool:
    """At the first Ctrl-C, `asyncio.run` cancels its main task. At a later one, its handler raises."""
    seen: set[int] = set()
    while error is not None and id(error) not in seen:
        if isinstance(error, KeyboardInterrupt):
            for frame, _ in walk_tb(error.__traceback__):
                if frame.f_code.co_qualname == "Runner._on_sigint":
                    main_task = frame.f_locals.get("main_task")
                    return main_task is not None and main_task.get_loop() is loop

        seen.add(id(error))
        error = error.__context__
    return False


def _cancel_hidden_tasks(loop: asyncio.AbstractEventLoop) -> None:
    """Cancel them again and again, so that they cannot wait for anything while they end."""
    tasks = [task for task in _spawned if task.get_loop() is loop and not task.done()]
    for task in tasks:
        task.cancel()
    if tasks:
        loop.call_soon(_cancel_hidden_tasks, loop)


# Clients that are still open at a sweep

Close = Callable[[], Coroutine[Any, Any, object]]


class Turn(IntEnum):
    """When a client is closed. A consumer goes first, because it uses a watch and may use a producer."""

    CONSUMER = auto()
    OTHER = auto()


class _OpenClients:
    """The open clients of an event loop. Its visible task ends with the last one."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._clients: dict[object, tuple[Turn, Close]] = {}
        self._is_unused = asyncio.Event()

        # The task outlives the first client, so it must not inherit that one's context.
        self._task = loop.create_task(self._close_after_sweep(), name=CLOSER_NAME, context=Context())
        self._task.add_done_callback(self._unlist)

    @property
    def takes_clients(self) -> bool:
        return not self._is_unused.is_set() and not self._task.cancelling()

    def add(self, close: Close, turn: Turn) -> Callable[[], None]:
        key = object()
        self._clients[key] = turn, close
        return partial(self._remove, key)

    def _remove(self, key: object) -> None:
        if self._clients.pop(key, None) and not self._clients:
            self._is_unused.set()

    def _unlist(self, _: object) -> None:
        if _open_clients.get(self._loop) is self:
            del _open_clients[self._loop]

    async def _close_after_sweep(self) -> None:
        try:
            await self._is_unused.wait()
        except asyncio.CancelledError:
            await finish(self._close_all())
            raise

    async def _close_all(self) -> None:
        await self._wait_for_application()

        for turn in Turn:
            closing = [spawn(close()) for own_turn, close in list(self._clients.values()) if own_turn is turn]
            # Each client logs what it could not finish.
            await asyncio.gather(*closing, return_exceptions=True)

    async def _wait_for_application(self) -> None:
        """Let the other cancelled tasks end, since they may still use their clients and close them.

        The wait is limited, because such a task may itself be waiting for all tasks.
        """
        running = {
            task for task in asyncio.all_tasks() if task.cancelling() and task.get_name() != CLOSER_NAME
        }
        while running:
            _, running = await asyncio.wait(running, timeout=APPLICATION_WAIT_SECONDS)
            if not any(task in _waiting for task in running):
                return


_open_clients: dict[asyncio.AbstractEventLoop, _OpenClients] = {}


def close_with_loop(close: Close, turn: Turn = Turn.OTHER) -> Callable[[], None]:
    """Have a sweep of the running loop call `close`. Call the result once the client has ended."""
    loop = asyncio.get_running_loop()
    clients = _open_clients.get(loop)

    if clients is None or not clients.takes_clients:
        for other_loop in list(_open_clients):  # A loop can be closed without a sweep.
            if other_loop.is_closed():
                _open_clients.pop(other_loop, None)
        clients = _open_clients[loop] = _OpenClients(loop)
    return clients.add(close, turn)


def spawn_client(work: Coroutine[Any, Any, T], close: Close, *, name: str) -> asyncio.Task[T]:
    """Start a client's main task. Until that has ended, a sweep calls `close`."""
    task = spawn(work, name=name)
    forget = close_with_loop(close)
    task.add_done_callback(lambda _: forget())
    return task
