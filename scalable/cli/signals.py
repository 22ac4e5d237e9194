"""Handle signals without `loop.add_signal_handler`, which Windows lacks."""

import signal
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager


@contextmanager
def handling_signals(handler: Callable[[int], object], *numbers: int) -> Iterator[None]:
    """Pass the number of each signal to `handler` within the block. An ignored signal stays ignored."""
    is_main_thread = threading.current_thread() is threading.main_thread()
    previous_handlers = {}
    for number in numbers:
        if is_main_thread and signal.getsignal(number) is not signal.SIG_IGN:
            previous_handlers[number] = signal.signal(number, lambda received, _frame: handler(received))

    try:
        yield
    finally:
        for number, previous_handler in previous_handlers.items():
            signal.signal(number, previous_handler)


@contextmanager
def exiting_on_sigterm() -> Iterator[None]:
    """Exit with status 0 if SIGTERM arrives in the block, even if an import there swallows the SystemExit."""
    previous_handler = signal.getsignal(signal.SIGTERM)
    if threading.current_thread() is not threading.main_thread() or previous_handler is signal.SIG_IGN:
        yield
        return

    received: list[int] = []

    def on_signal(number: int, _frame: object) -> None:
        received.append(number)
        sys.exit(0)

    signal.signal(signal.SIGTERM, on_signal)
    try:
        yield
    finally:
        if signal.getsignal(signal.SIGTERM) is on_signal:  # The block may have set a handler of its own.
            signal.signal(signal.SIGTERM, previous_handler)
        if received:
            sys.exit(0)
