"""Run a function in a child process, whose CPU time and memory the kernel limits.

A thread cannot be interrupted, and it holds the interpreter lock that the other requests need. The standard
process pools fail all calls when one process dies. This module must not import Django: the child loads it.
"""

import atexit
import os
import resource
import signal
import subprocess
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from multiprocessing.connection import Connection, Pipe
from pathlib import Path
from queue import Empty, Full, LifoQueue
from time import thread_time
from typing import Any, Generic, NamedTuple, NoReturn, ParamSpec, Self, TypeVar

MAX_CALL_CPU_SECONDS = 2.5
MAX_SILENCE_SECONDS = 120
MAX_MEMORY_BYTES = 256 * 1024 * 1024
MAX_IDLE_PROCESSES = 2
MAX_IDLE_MEMORY_BYTES = 64 * 1024 * 1024
LIMITS_MEMORY = sys.platform == "linux"

Arguments = ParamSpec("Arguments")
Result = TypeVar("Result")
Callback = TypeVar("Callback", bound=Callable[..., Any])


class LimitExceeded(Exception):
    """The work needed too much CPU time or memory, or it crashed the process."""


class _Build(NamedTuple):
    build: Callable[[Any], Callable[..., Any]]


class _Call(NamedTuple):
    """The parent calls the function, or the child calls the callback."""

    args: tuple[Any, ...]
    kwargs: dict[str, Any]


class _Return(NamedTuple):
    value: Any
    cpu_seconds: float


# The parent


class _Delegated(threading.local):
    cpu_seconds = 0.0


_delegated = _Delegated()


def cpu_time() -> float:
    """Like `thread_time`, but add the CPU seconds that child processes have spent for this thread."""
    return thread_time() + _delegated.cpu_seconds


class LimitedProcess(Generic[Arguments, Result]):
    """Borrows a process from the first call to the end of the `with` block.

    The child calls `build(callback)` to get the function, which can keep state between calls. The callback
    runs in the parent's calling thread. `build`, the arguments and the results are pickled.
    """

    def __init__(self, build: Callable[[Callback], Callable[Arguments, Result]], callback: Callback) -> None:
        self._build = _Build(build)
        self._callback: Callable[..., Any] = callback
        self._child: _Child | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self._child:
            self._child.give_back()

    def call(self, *args: Arguments.args, **kwargs: Arguments.kwargs) -> Result:
        """Raises LimitExceeded, after which the next call gets another process."""
        is_built = self._child is not None
        child = self._child or _borrow()
        self._child = None  # Until the call has succeeded, so that a killed child is never used again.

        try:
            if not is_built:
                child.exchange(self._build)
            reply = child.exchange(_Call(args, kwargs))
            while isinstance(reply, _Call):
                reply = child.exchange(self._callback(*reply.args, **reply.kwargs))
        except BaseException:
            child.kill()
            raise

        self._child = child
        _delegated.cpu_seconds += reply.cpu_seconds
        result: Result = reply.value
        return result


class _Child:
    def __init__(self) -> None:
        self._pipe, other_end = Pipe()
        with other_end:
            self.process = subprocess.Popen(
                # Libraries warn about odd input, with which a client could fill the log.
                [sys.executable, "-P", "-Wignore", "-c", f"from {__name__} import serve; serve()"],
                stdin=other_end.fileno(),
                env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
            )

    def exchange(self, message: object) -> Any:
        try:
            self._pipe.send(message)
            if not self._pipe.poll(MAX_SILENCE_SECONDS):
                self.process.kill()
            return self._pipe.recv()
        except (EOFError, OSError) as error:
            _delegated.cpu_seconds += MAX_CALL_CPU_SECONDS
            if self.process.wait(MAX_SILENCE_SECONDS) < 0:
                raise LimitExceeded from error
            raise RuntimeError("A child process failed. Its traceback is in the log.") from error

    def give_back(self) -> None:
        """Keep the process, unless the next caller would get too little of its memory."""
        with suppress(Full):
            if not LIMITS_MEMORY or self._read_data_bytes() <= MAX_IDLE_MEMORY_BYTES:
                _idle.put_nowait(self)
                return
        self.kill()

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()
        self._pipe.close()

    def _read_data_bytes(self) -> int:
        *_, data_pages, _ = Path(f"/proc/{self.process.pid}/statm").read_text().split()
        return int(data_pages) * resource.getpagesize()


_idle: LifoQueue[_Child] = LifoQueue(MAX_IDLE_PROCESSES)


def _borrow() -> _Child:
    with suppress(Empty):
        while True:
            child = _idle.get_nowait()
            if child.process.poll() is None:
                return child
            child.kill()  # It has died while idle. This closes its pipe.
    return _Child()


@atexit.register
def _kill_idle() -> None:
    with suppress(Empty):
        while True:
            _idle.get_nowait().kill()


# The child


class _Interrupt(BaseException):
    """Passes through a library's `except Exception`."""


def _interrupt(*_: object) -> NoReturn:
    raise _Interrupt


def run_within(cpu_seconds: float, function: Callable[[], Result]) -> Result:
    """In the child, limit one part of a call, so that the rest can continue. Raises LimitExceeded.

    This interrupts only Python code. Native code runs until the call's own limit ends the process.
    """
    try:
        try:
            signal.setitimer(signal.ITIMER_VIRTUAL, cpu_seconds)
            return function()
        finally:
            signal.setitimer(signal.ITIMER_VIRTUAL, 0)
    except _Interrupt:
        raise LimitExceeded from None


def extend_call() -> None:
    """In the child, give the running call its full CPU time again, because it has made progress."""
    signal.setitimer(signal.ITIMER_PROF, MAX_CALL_CPU_SECONDS)


def serve() -> None:
    """Answer calls until the parent is gone."""
    signal.signal(signal.SIGVTALRM, _interrupt)
    for stop_signal in (signal.SIGINT, signal.SIGTERM):  # The parent finishes its requests before it stops.
        signal.signal(stop_signal, signal.SIG_IGN)

    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    if LIMITS_MEMORY:
        resource.setrlimit(resource.RLIMIT_DATA, (MAX_MEMORY_BYTES, MAX_MEMORY_BYTES))

    try:
        with suppress(EOFError, ConnectionError):
            _answer_calls(Connection(os.dup(sys.stdin.fileno())))
    except MemoryError:
        signal.raise_signal(signal.SIGKILL)


def _answer_calls(pipe: Connection[Any, Any]) -> NoReturn:
    def callback(*args: Any, **kwargs: Any) -> Any:
        pipe.send(_Call(args, kwargs))
        return pipe.recv()

    message = pipe.recv()
    while True:
        function = message.build(callback)
        pipe.send(None)

        # Any other message than a call comes from the next borrower, and builds a new function.
        while isinstance(message := pipe.recv(), _Call):
            started_at = thread_time()
            signal.setitimer(signal.ITIMER_PROF, MAX_CALL_CPU_SECONDS)  # Its signal ends the process.
            pipe.send(_Return(function(*message.args, **message.kwargs), thread_time() - started_at))
            signal.setitimer(signal.ITIMER_PROF, 0)
