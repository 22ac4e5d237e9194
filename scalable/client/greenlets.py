"""Run event loops under gevent, where a thread is a greenlet.

The SDK's loop still works there, because gevent runs the application's other greenlets whenever the loop
waits for I/O. Forcing the loop into a native thread would not work: it passes results through queues, which
gevent patches, and gevent's queues cannot be shared between native threads.
"""

import asyncio
import queue
import selectors
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from weakref import WeakKeyDictionary

from scalable.client.fork import current_process


def threads_are_greenlets() -> bool:
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))


def new_queue() -> queue.SimpleQueue[Any]:
    """Create a queue, looking its class up late. With gunicorn's `--preload`, gevent patches it after us."""
    return queue.SimpleQueue()


def new_event_loop() -> asyncio.AbstractEventLoop:
    """Create a loop for `loop_runner`. Under gevent it ignores the policy, because uvloop never yields."""
    if not threads_are_greenlets():
        return asyncio.new_event_loop()

    process = current_process()

    class Selector(selectors.DefaultSelector):  # gevent may have replaced the base since our import.
        def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
            ready = super().select(timeout)
            if current_process() != process:  # Unlike a thread, a greenlet survives a fork.
                self.close()
                threading.Event().wait()
            return ready

    return asyncio.SelectorEventLoop(Selector())


@contextmanager
def loop_runner(loop: asyncio.AbstractEventLoop) -> Iterator[asyncio.Runner]:
    """Return a runner whose loop other greenlets cannot see. Django would refuse their queries."""
    with _private_running_loop(), asyncio.Runner(loop_factory=lambda: loop) as runner:
        yield runner


class _LoopSwitcher:
    """Swaps an operating system thread's running loop whenever one of our greenlets resumes or yields."""

    def __init__(self) -> None:
        import greenlet

        self.swapped_out: dict[object, asyncio.AbstractEventLoop | None] = {}
        """For each of our greenlets, its loop while it is suspended, and the thread's own while it runs."""
        self._next_tracer = greenlet.settrace(self._on_switch)

    def _on_switch(self, event: Any, origin_and_target: Any) -> None:
        for participant in origin_and_target:
            if participant in self.swapped_out:
                self.swap(participant)
        if self._next_tracer is not None:
            self._next_tracer(event, origin_and_target)

    def swap(self, owner: object) -> None:
        loop = self.swapped_out.get(owner)
        self.swapped_out[owner] = asyncio._get_running_loop()
        asyncio._set_running_loop(loop)


_switchers: WeakKeyDictionary[object, _LoopSwitcher] = WeakKeyDictionary()


@contextmanager
def _private_running_loop() -> Iterator[None]:
    if not threads_are_greenlets():
        yield
        return

    import gevent

    hub = gevent.get_hub()
    current = gevent.getcurrent()
    switcher = _switchers[hub] = _switchers.get(hub) or _LoopSwitcher()
    switcher.swap(current)

    try:
        yield
    finally:
        asyncio._set_running_loop(switcher.swapped_out.pop(current))
