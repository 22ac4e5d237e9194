"""Flush the producers that are still open when the process exits or receives SIGTERM."""

import asyncio
import atexit
import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from scalable.client.callbacks import wait_for_callbacks
from scalable.client.connection import logger
from scalable.client.fork import PerProcess
from scalable.client.greenlets import threads_are_greenlets
from scalable.client.uwsgi import is_under_uwsgi

FLUSH_SECONDS = 10.0
"""The time for flushing after an exception, a cancellation or a signal, and at exit."""
POLL_INTERVAL_SECONDS = 0.01
TERMINATION_SECONDS = 1.0
LOOP_THREAD_NAME = "scalable-client"


class OpenProducer(NamedTuple):
    """A running producer. `count_pending` takes a monotonic time and can be called from any thread."""

    label: str
    loop: asyncio.AbstractEventLoop
    send_now: Callable[[], None]
    count_pending: Callable[[float], int]


def describe_unconfirmed(label: str, count: int) -> str:
    return f"{label} has {count} unconfirmed messages, which may not have been stored"


class ExitFlusher:
    """The open producers of one process.

    The flush leaves them open, because other threads and exit handlers may still send. From then on,
    `submit` waits for its receipt.
    """

    keep_handler = False  # Set on the class, so that forked children inherit it.

    def __init__(self) -> None:
        self.producers: dict[object, OpenProducer] = {}
        self.exiting = False
        """Whether the flush has begun."""
        self._hooked = self._terminating = self._flushed = self._warned = False

    def add(self, key: object, producer: OpenProducer) -> None:
        """Register a started producer. The first producer of a process also installs the exit hooks."""
        self.producers[key] = producer

        if not self._hooked:
            self._hooked = True
            # The children of multiprocessing and Celery end with os._exit, which skips atexit.
            if multiprocessing_util := sys.modules.get("multiprocessing.util"):
                _add_finalizer(self)
                multiprocessing_util.register_after_fork(self, _add_finalizer)  # A child drops finalizers.
            if celery_signals := sys.modules.get("celery.signals"):
                celery_signals.worker_process_shutdown.connect(_flush_at_exit)

        # A blocking producer starts on the SDK's loop thread, and makes this call in its caller's thread.
        if threading.current_thread().name != LOOP_THREAD_NAME:
            self.update_signal_handler()
            self.warn_if_unhandled()

    def warn_if_unhandled(self) -> None:
        """Warn once if the thread that started a producer could not install the handler."""
        has_no_handler = signal.getsignal(signal.SIGTERM) == signal.SIG_DFL and not is_under_uwsgi()
        if self.producers and has_no_handler and not self._warned:
            self._warned = True
            logger.warning(
                "A producer was started outside the main thread, so SIGTERM will lose its pending messages. "
                "Call scalable.client.install_sigterm_handler() in the main thread at startup."
            )

    def remove(self, key: object) -> None:
        self.producers.pop(key, None)
        self.update_signal_handler()

    def update_signal_handler(self) -> None:
        """Handle SIGTERM while a producer is open, unless the application handles it."""
        if is_under_uwsgi():  # Python cannot see uWSGI's own handler, which runs the flush at exit.
            return

        if _in_main_thread() and signal.getsignal(signal.SIGTERM) in (signal.SIG_DFL, _on_sigterm):
            needs_handler = self.keep_handler or self.producers
            signal.signal(signal.SIGTERM, _on_sigterm if needs_handler else signal.SIG_DFL)

    def flush(self) -> None:
        """Wait up to FLUSH_SECONDS for all producers together, and report the messages that remain."""
        self.exiting = True
        started_at = time.monotonic()
        producers = list(self.producers.values())

        try:
            for producer in producers:
                with suppress(RuntimeError):  # The event loop is closed.
                    producer.loop.call_soon_threadsafe(producer.send_now)
            for producer in producers:
                _wait_for_receipts(producer, started_at)
            wait_for_callbacks(started_at + FLUSH_SECONDS)
        finally:
            for producer in producers:
                if count := producer.count_pending(started_at):
                    logger.error("%s. The process is exiting.", describe_unconfirmed(producer.label, count))

    def terminate(self) -> None:
        """Flush, then let SIGTERM end the process as it would have without a handler.

        This runs twice: for the signal that begins the flush, and for the one that `_flush_and_exit` sends.
        """
        if self._flushed:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            signal.raise_signal(signal.SIGTERM)
            return
        if self._terminating:
            return
        self._terminating = True

        thread = threading.Thread(target=self._flush_and_exit, name="scalable-exit", daemon=False)
        if threads_are_greenlets():  # The handler may be running in gevent's hub, which cannot wait.
            sys.modules["gevent"].spawn(thread.start)
        elif _in_event_loop():  # The loop may have to send the messages, so it must keep running.
            thread.start()
        else:
            self._flush_and_exit()

    def _flush_and_exit(self) -> None:
        """Flush, then send SIGTERM again. If the process survives the signal, end it directly."""
        try:
            self.flush()
        finally:
            self._flushed = True
            os.kill(os.getpid(), signal.SIGTERM)
            # Process 1 of a container survives the signal, and a stuck main thread never handles it.
            time.sleep(TERMINATION_SECONDS)
            os._exit(128 + signal.SIGTERM)


exit_flusher = PerProcess(ExitFlusher)


def install_sigterm_handler() -> None:
    """Flush the producers of all threads for up to 10 seconds before SIGTERM ends the process.

    Call this at startup if you start producers outside the main thread, where Python cannot set signal
    handlers. The handler stays installed, also in forked children. It does not replace a handler that your
    application has set.

    Raises:
        RuntimeError: The caller is not the main thread.
    """
    if not _in_main_thread():
        raise RuntimeError("Call install_sigterm_handler() in the main thread.")

    ExitFlusher.keep_handler = True
    exit_flusher.get().update_signal_handler()


def _wait_for_receipts(producer: OpenProducer, started_at: float) -> None:
    """Wait until the messages added before `started_at` have results, for up to FLUSH_SECONDS from then."""
    loop = producer.loop
    deadline = started_at + FLUSH_SECONDS
    while producer.count_pending(started_at) and not loop.is_closed() and time.monotonic() < deadline:
        # Nobody runs the loop any more, so it must be run here to send anything.
        if _in_main_thread() and not loop.is_running():
            loop.run_until_complete(asyncio.sleep(POLL_INTERVAL_SECONDS))
        else:
            time.sleep(POLL_INTERVAL_SECONDS)


def _in_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()


def _in_event_loop() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True


def _flush_at_exit(**_: object) -> None:
    if not exit_flusher.get().exiting:
        exit_flusher.get().flush()


def _add_finalizer(_: ExitFlusher) -> None:
    sys.modules["multiprocessing.util"].Finalize(None, _flush_at_exit, exitpriority=100)


def _on_sigterm(*_: object) -> None:
    # An application that replaced this handler may still call it, but decides for itself when to exit.
    if signal.getsignal(signal.SIGTERM) is _on_sigterm:
        exit_flusher.get().terminate()


atexit.register(_flush_at_exit)
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=lambda: exit_flusher.get().update_signal_handler())
