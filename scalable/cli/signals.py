"""Handle signals without `loop.add_signal_handler`, which Windows lacks."""

import signal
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
