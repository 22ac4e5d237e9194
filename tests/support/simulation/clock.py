"""An event loop that jumps to its next timer instead of waiting for it."""

import asyncio
import heapq
from collections import defaultdict, deque
from contextvars import Context, ContextVar
from itertools import count
from typing import Any

TICK_SECONDS = 1e-7
"""The duration of an iteration. Without one, a wait for a rounded deadline could repeat forever."""
MAX_ITERATIONS_AT_ONCE = 20_000

process: ContextVar[object] = ContextVar("process", default=None)
"""The application to which the current task belongs, or None on the server."""


class VirtualLoop(asyncio.BaseEventLoop):
    """It has no sockets and no threads. The first exception that nobody handles ends its run."""

    _ready: deque[asyncio.Handle]

    def __init__(self) -> None:
        super().__init__()
        self._now, self._iterations = 0.0, 0
        self._timers: list[tuple[float, int, asyncio.TimerHandle]] = []
        self._numbers = count()
        self._tasks: defaultdict[object, dict[asyncio.Task[Any], None]] = defaultdict(dict)
        self.errors: list[BaseException] = []

    def time(self) -> float:
        return self._now

    def call_at(self, when: float, callback: Any, *args: Any, context: Context | None = None) -> Any:  # type: ignore[override]
        timer = asyncio.TimerHandle(when, callback, args, self, context)
        heapq.heappush(self._timers, (when, next(self._numbers), timer))
        return timer

    def create_task(self, coro: Any, *, name: object = None, context: Context | None = None) -> Any:
        task = asyncio.Task(coro, loop=self, context=context)
        tasks = self._tasks[process.get() if context is None else context.get(process)]
        tasks[task] = None
        task.add_done_callback(tasks.pop)
        return task

    def spawn(self, work: Any, owner: object = None) -> None:
        """Start a task that must not fail."""
        context = Context()
        context.run(process.set, owner)
        self.create_task(work, context=context).add_done_callback(lambda it: it.cancelled() or it.result())

    def kill(self, owner: object) -> None:
        """Cancel the tasks of a process, and those with which they try to clean up."""
        if tasks := list(self._tasks[owner]):
            for task in tasks:
                task.cancel()
            self.call_soon(self.kill, owner)

    def shut_down(self) -> None:
        self._timers.clear()
        self.errors = []
        self.set_exception_handler(lambda *_: None)
        while self._ready or any(self._tasks.values()):
            for task in [task for tasks in self._tasks.values() for task in tasks]:
                task.cancel()
            self.call_soon(self.stop)
            self.run_forever()
        self.close()

    def default_exception_handler(self, context: dict[str, Any]) -> None:
        self.errors.append(context.get("exception") or AssertionError(context["message"]))

    def _run_once(self) -> None:
        ready, timers = self._ready, self._timers
        if not ready:
            self._now, self._iterations = max(self._now, timers[0][0]), 0
        self._now += TICK_SECONDS
        self._iterations += 1
        assert self._iterations != MAX_ITERATIONS_AT_ONCE, "A task spins without waiting"
        while timers and timers[0][0] <= self._now:
            ready.append(heapq.heappop(timers)[2])
        for _ in range(len(ready)):
            if not (handle := ready.popleft()).cancelled():
                handle._run()
        if self.errors:
            raise self.errors[0]

    def _write_to_self(self) -> None:
        pass
