"""Keep a forked child away from the sockets, threads and event loops of its parent."""

import asyncio
import os
import threading
from collections.abc import Callable
from time import monotonic
from typing import Generic, TypeVar
from weakref import WeakKeyDictionary

from scalable.client.errors import UsedAfterFork

T = TypeVar("T")
ProcessId = tuple[int, ...]

_lineage: list[int] = []
_transports: WeakKeyDictionary[object, asyncio.BaseTransport] = WeakKeyDictionary()


def current_process() -> ProcessId:
    """Identify this process, even if it has reused the pid of an ancestor."""
    return len(_lineage), os.getpid()


class _LastCheck:
    """The result of a recent `current_process`, because `getpid` is too slow to call for each message.

    `os.fork` expires it at once. The lifetime covers C code that forks without running Python's hooks.
    """

    LIFETIME_SECONDS = 0.000_2
    process: ProcessId = ()
    expires_at = 0.0


_last_check = _LastCheck()


def is_current_process(process: ProcessId) -> bool:
    """Compare with `current_process`, at a cost that suits a call for each message."""
    if (now := monotonic()) >= _last_check.expires_at:
        _last_check.process = current_process()
        _last_check.expires_at = now + _last_check.LIFETIME_SECONDS

    return process == _last_check.process


def require_process(owner: ProcessId, client_type: str) -> None:
    if not is_current_process(owner):
        raise UsedAfterFork(
            f"This {client_type} was created before fork() and belongs to the parent process. "
            "Create a new one in the child."
        )


class PerProcess(Generic[T]):
    """A resource that is created now, and again on first use in each forked child.

    The child keeps a reference to the parent's resource, so that no finalizer closes it.
    """

    def __init__(self, create: Callable[[], T]) -> None:
        self._create = create
        # An inherited lock may be held by a thread that does not exist in the child.
        self._locks: dict[ProcessId, threading.Lock] = {}
        self._values = {current_process(): create()}

    def get(self) -> T:
        process = current_process()
        if process not in self._values:
            with self._locks.setdefault(process, threading.Lock()):
                if process not in self._values:
                    self._values[process] = self._create()
        return self._values[process]

    def existing(self) -> T | None:
        """Return this process's resource without creating it."""
        return self._values.get(current_process())


def detach_in_children(owner: object, transport: asyncio.BaseTransport) -> None:
    """Prevent forked children from writing to the socket, or keeping it open after the parent dies."""
    _transports[owner] = transport


def _after_fork() -> None:
    _lineage.append(os.getpid())
    _last_check.expires_at = 0.0

    # Closing a descriptor would free its number for reuse while the transport still refers to it.
    null_descriptor = os.open(os.devnull, os.O_RDWR)
    for transport in list(_transports.values()):
        if transport.is_closing():
            continue
        socket = transport.get_extra_info("socket")
        if socket is not None:
            os.dup2(null_descriptor, socket.fileno(), inheritable=False)
    os.close(null_descriptor)
    _transports.clear()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)
