"""Raise an exception at each line of a blocking call, as Ctrl-C can. It needs only the client wheel."""

import linecache
import sys
from collections.abc import Callable, Iterator
from functools import partial
from itertools import count
from types import FrameType
from typing import Any

from scalable.client import CheckpointConsumer

WAIT_SECONDS = 60
INTERRUPTED = object()
FINALIZER_PACKAGES = {"weakref", "_weakrefset", "hypothesis"}
"""The garbage collector calls these at any time, and ignores their exceptions."""


class Interrupt(BaseException):
    """Like KeyboardInterrupt, which would end the test run if it escaped."""


def interrupt_at(step: int, call: Callable[[], Any]) -> Any:
    """Raise in place of the given line of the call. Return INTERRUPTED, or the result of a shorter call."""
    steps = count()

    def trace(frame: FrameType, event: str, _: object) -> Any:
        if event != "line" or frame.f_globals["__name__"].partition(".")[0] in FINALIZER_PACKAGES:
            return trace
        # Only a trace function can raise between the end of a `with` block and the release of its lock.
        line = linecache.getline(frame.f_code.co_filename, frame.f_lineno).lstrip()
        if not line.startswith("with ") and next(steps) == step:
            raise Interrupt
        return trace

    def run() -> Iterator[Any]:
        previous, hook = sys.gettrace(), sys.unraisablehook
        sys.settrace(trace)
        try:
            result = call()
        except Interrupt:
            result = INTERRUPTED
        finally:
            sys.settrace(previous)
            # Unlike a signal, a trace function can skip an assignment in `finally`.
            sys.unraisablehook = hook
        yield result

    # A trace function can also skip the end of an `except` block, which would leave `sys.exception()` set
    # for all later tests. A generator has its own exception state, which ends with it.
    (outcome,) = run()
    return outcome


def interrupt_each_line(call: Callable[[], Any], check: Callable[[], None] = lambda: None) -> Any:
    """Repeat the call with ever later interrupts, and return its result once it gets through."""
    for step in count():
        if (result := interrupt_at(step, call)) is not INTERRUPTED:
            return result
        check()
    raise AssertionError


def position(consumer: Any) -> int | None:
    """Return the position in the only segment, if the consumer reports one."""
    if hasattr(consumer, "checkpoint"):
        return int(consumer.checkpoint().positions[0])
    if not hasattr(consumer, "positions"):
        return None
    (entry,) = consumer.positions().values()
    return int(entry if isinstance(entry, int) else entry[0].position)


def check_calls(consumer: Any, messages: int) -> None:
    received: list[Any] = []

    def check_position() -> None:
        assert position(consumer) in {None, len(received)}

    def iterate() -> list[Any]:
        iterators.append(iter(consumer))  # Keep it, so that its finalizer does not run in the call.
        return [next(iterators[-1])]

    iterators: list[Any] = []
    calls = [
        lambda: [consumer.receive(WAIT_SECONDS)],
        lambda: consumer.receive_batch(3, WAIT_SECONDS),
        iterate,
    ]
    for call in calls:
        # Checking the position withdraws the offer, so the call waits for the event loop only in that round.
        for check in (check_position, lambda: None):
            received += interrupt_each_line(call, check)
    check_position()
    while len(received) < messages:
        received += consumer.receive_batch(timeout_seconds=WAIT_SECONDS)
    assert [message.value for message in received] == list(range(messages))
    if isinstance(consumer, CheckpointConsumer):
        interrupt_each_line(lambda: consumer.commit(consumer.checkpoint()))
    else:
        interrupt_each_line(partial(consumer.acknowledge, received[0]))
        interrupt_each_line(partial(consumer.acknowledge_batch, received[1:]))
        interrupt_each_line(consumer.flush)
