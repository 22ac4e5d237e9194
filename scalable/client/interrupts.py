"""Tell an exception that a signal handler has raised from a failure of the code that it interrupted.

Such an *interrupt* can have any type. Celery's soft time limit, for example, is an ordinary `Exception`. Code
that handles broad errors in the application's thread must pass it on.

Only the traceback tells the two apart, because it contains the handler's frame. Repeating the failed call to
see whether it fails again would not do: a serializer that has used up the time limit would then run without
one.
"""

import inspect
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import pairwise
from traceback import walk_tb
from types import FrameType, TracebackType

from scalable.client.fork import current_process

SignalHandler = Callable[[int, FrameType | None], object]

VALID_SIGNALS = signal.valid_signals()
"""On Windows, `signal.Signals` also has console events, which `signal.getsignal` rejects."""


def is_interrupt(error: BaseException) -> bool:
    """Return whether a caught exception comes from a signal handler, or is no error at all, like Ctrl-C."""
    return not isinstance(error, Exception) or _comes_from_signal(error)


def _comes_from_signal(error: BaseException) -> bool:
    if isinstance(error, KeyboardInterrupt):  # Python's own handler has no frame.
        return True

    handler_codes = [getattr(handler, "__code__", None) for handler in _installed_handlers().values()]
    frames = [frame for frame, _ in walk_tb(error.__traceback__)]
    # The first frame has caught the exception. Reading its variables would create a reference cycle.
    return any(frame.f_code in handler_codes or _has_handler_arguments(frame) for frame in frames[1:])


def raise_if_interrupted(error: BaseException) -> None:
    """Raise a signal handler's exception, whether it is the error or a library has wrapped it in the error.

    Call this in the `except` block that has caught the error.
    """
    callers = list(_walk_callers(error))
    seen: list[BaseException] = []
    cause: BaseException | None = error

    # The chain may continue with an earlier interrupt, which the application is handling with this very call.
    while cause is not None and cause not in seen and _catching_frame(cause) not in callers:
        # The type proves nothing here: each timeout of asyncio has a CancelledError as its cause.
        if _comes_from_signal(cause):
            raise cause
        seen.append(cause)
        cause = cause.__cause__ or cause.__context__


class suppress_errors:  # noqa: N801
    """Like `contextlib.suppress`, but passes an interrupt on."""

    def __init__(self, *kinds: type[Exception]) -> None:
        self._kinds = kinds

    def __enter__(self) -> None:
        pass

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool:
        return isinstance(error, self._kinds) and not is_interrupt(error)


@contextmanager
def deferring_interrupts(on_interrupt: Callable[[], object]) -> Iterator[None]:
    """Catch the exceptions of the application's signal handlers, and raise the first one after the block.

    An event loop in the main thread needs this, or the exception would fail whichever task is running.
    SIGINT and SIGTERM are left to the block.
    """
    process = current_process()
    interrupts: list[BaseException] = []

    def handle(handler: SignalHandler, number: int, frame: FrameType | None) -> None:
        try:
            handler(number, frame)
        except BaseException as interrupt:
            if current_process() != process:  # A forked child never reaches the end of the block.
                raise
            interrupts.append(interrupt)
            on_interrupt()

    handlers = {
        number: handler
        for number, handler in _installed_handlers().items()
        if number not in (signal.SIGINT, signal.SIGTERM)
    }
    wrappers = {number: partial(handle, handler) for number, handler in handlers.items()}
    try:
        for number, wrapper in wrappers.items():
            signal.signal(number, wrapper)
        yield
    finally:
        for number, wrapper in wrappers.items():
            if signal.getsignal(number) is wrapper:
                signal.signal(number, handlers[number])
        if interrupts:
            raise interrupts[0]


def _installed_handlers() -> dict[int, SignalHandler]:
    handlers = {number: signal.getsignal(number) for number in VALID_SIGNALS}
    return {number: handler for number, handler in handlers.items() if callable(handler)}


def _has_handler_arguments(frame: FrameType) -> bool:
    """Python calls a handler with the signal's number and the interrupted frame.

    This also finds a handler that is no plain function, or that a timeout's `finally` block has removed.
    """
    if frame.f_back is None:
        return False

    names, rest_name, _, variables = inspect.getargvalues(frame)
    arguments = [variables.get(name) for name in names]
    if rest_name and isinstance(variables.get(rest_name), tuple):
        arguments += variables[rest_name]
    return any(type(first) is int and second is frame.f_back for first, second in pairwise(arguments))


def _catching_frame(error: BaseException) -> FrameType | None:
    return error.__traceback__.tb_frame if error.__traceback__ else None


def _walk_callers(error: BaseException) -> Iterator[FrameType]:
    frame = _catching_frame(error)
    while frame is not None and (frame := frame.f_back) is not None:
        yield frame
