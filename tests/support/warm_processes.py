"""Start nodes and workers through `tests/support/fork_server.py`, which saves their import time."""

import ctypes
import json
import os
import select
import socket
import subprocess
import sys
import threading
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import IO

from launch.processes.logs import RotatingLog
from launch.processes.process import ROOT, ManagedProcess, ProcessSpec, Watchdog
from tests.support.databases import MigratedSandbox

SYS_PIDFD_OPEN = 434
PR_SET_CHILD_SUBREAPER = 36
"""The prctl option that makes this process the parent of its orphaned descendants."""
MODULES = frozenset({"uvicorn", "scalable"})


class WarmStarter:
    """Client of a fork server. The first request starts the server.

    With `product_environment`, the server loads the product with these variables.
    """

    def __init__(self, product_environment: Mapping[str, str] | None = None) -> None:
        self._arguments = ["--product"] if product_environment else []
        self._environment = {**os.environ, **(product_environment or {}), "PYTHONUNBUFFERED": "1"}
        self._lock = threading.Lock()
        self._process: subprocess.Popen[bytes] | None = None
        self._socket: socket.socket | None = None

    def _connected(self) -> socket.socket:
        if self._socket is None:
            self._socket, theirs = socket.socketpair()
            with theirs:
                self._process = subprocess.Popen(
                    [sys.executable, "-m", "tests.support.fork_server", *self._arguments],
                    stdin=theirs.fileno(),
                    cwd=ROOT,
                    env=self._environment,
                    start_new_session=True,
                )
        return self._socket

    def start(
        self, argv: tuple[str, ...], *, environment: Mapping[str, str], directory: Path, output: int
    ) -> int:
        """Run `python -m` with `argv` as a child of this process and return its pid, or 0 if declined."""
        request = json.dumps({"argv": argv, "environment": dict(environment), "directory": str(directory)})
        body = request.encode()
        with self._lock:
            connection = self._connected()
            _set_subreaper(True)
            try:
                socket.send_fds(connection, [len(body).to_bytes(4, "big")], [output])
                connection.sendall(body)
                response = connection.recv(4)
            finally:
                _set_subreaper(False)
        if len(response) < 4:
            raise ChildProcessError("The fork server has exited.")
        return int.from_bytes(response, "big")

    def stop(self) -> None:
        """Stop the fork server. The processes that it started keep running."""
        if self._socket is not None and self._process is not None:
            self._socket.close()
            self._process.wait()
            self._socket = None


def _set_subreaper(on: bool) -> None:
    if ctypes.CDLL(None, use_errno=True).prctl(PR_SET_CHILD_SUBREAPER, int(on), 0, 0, 0) != 0:
        raise OSError(ctypes.get_errno(), "prctl")


def _open_pidfd(pid: int) -> int:
    """Portable builds of Python, such as conda-forge's, have no `os.pidfd_open`."""
    descriptor: int = ctypes.CDLL(None, use_errno=True).syscall(SYS_PIDFD_OPEN, pid, 0)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), "pidfd_open")
    return descriptor


class WarmChild:
    """The `subprocess.Popen` interface for an adopted child."""

    def __init__(self, pid: int, stdout: IO[bytes]) -> None:
        self.pid = pid
        self.stdout = stdout
        self.returncode: int | None = None
        self._lock = threading.Lock()

    def poll(self) -> int | None:
        with self._lock:
            if self.returncode is None:
                pid, status = os.waitpid(self.pid, os.WNOHANG)
                self.returncode = os.waitstatus_to_exitcode(status) if pid else None
            return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        while (code := self.poll()) is None:
            try:
                ended = _open_pidfd(self.pid)
            except ProcessLookupError:  # another thread has reaped the child
                continue
            try:
                poller = select.poll()
                poller.register(ended, select.POLLIN)
                if not poller.poll(None if timeout is None else max(0, timeout) * 1000):
                    raise subprocess.TimeoutExpired("python -m", timeout or 0)
            finally:
                os.close(ended)
        return code

    def send_signal(self, sig: int) -> None:
        if self.poll() is None:
            os.kill(self.pid, sig)


class WarmProcess(ManagedProcess):
    """A node, worker or beat process that the first willing fork server starts."""

    def __init__(
        self,
        spec: ProcessSpec,
        *,
        log: RotatingLog,
        starters: Sequence[WarmStarter],
        watchdog: Watchdog | None = None,
    ) -> None:
        super().__init__(spec, log=log, watchdog=watchdog)
        self._starters = starters

    def _create_child(self) -> WarmChild:
        reader, writer = os.pipe()
        argv, environment = tuple(self.spec.argv[2:]), self.environment
        try:
            pids = (
                starter.start(argv, environment=environment, directory=self.spec.directory, output=writer)
                for starter in self._starters
            )
            pid = next(filter(None, pids))
        finally:
            os.close(writer)
        return WarmChild(pid, os.fdopen(reader, "rb", buffering=0))


class WarmSandbox(MigratedSandbox):
    """A sandbox that uses the fork server where possible."""

    def __init__(self) -> None:
        super().__init__()
        self._starters = (WarmStarter(self.environment()), WarmStarter())

    def _managed(self, spec: ProcessSpec, log: RotatingLog) -> ManagedProcess:
        if not _can_be_warm(spec):
            return super()._managed(spec, log)
        return WarmProcess(spec, log=log, watchdog=self._watchdog, starters=self._starters)

    def stop(self) -> None:
        super().stop()
        for starter in self._starters:
            starter.stop()


def _can_be_warm(spec: ProcessSpec) -> bool:
    program, *arguments = spec.argv
    is_ours = program == sys.executable and arguments[:1] == ["-m"] and arguments[1] in MODULES
    return sys.platform == "linux" and is_ours and spec.user is None
