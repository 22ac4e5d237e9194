"""Run PostgreSQL with a synchronous standby, and fail over between the two, for tests and benchmarks."""

import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Self
from uuid import uuid4

import psutil
import psycopg

from launch.embedded import embedded_postgres, postgres_url, remove_postgres
from launch.ports import HOST, PortReservations
from launch.processes.process import ManagedProcess
from tools.sandbox import Sandbox

TIMEOUT_SECONDS = 120


class DatabasePair:
    """Two hosts. The first starts as the primary of a migrated database, without a standby.

    Attributes:
        url: Lists both hosts, as the high-availability guide does.
    """

    def __init__(self, sandbox: Sandbox) -> None:
        self._sandbox, self._directory = sandbox, sandbox.directory / f"pair-{uuid4().hex}"
        self._reservations = PortReservations(HOST)
        self._ports = [self._reservations.reserve_free(0) for _ in range(2)]
        first, second = (embedded_postgres(directory=self._directory, port=port).spec for port in self._ports)
        program, option, data, *rest = second.argv
        self._specs = first, replace(second, argv=(program, option, f"{data}-2", *rest))
        self._servers: dict[int, ManagedProcess] = {}
        self._primary, self._standby = 0, 1
        hosts = [f"{HOST}:{port}" for port in self._ports]
        self.url = self._primary_url.replace(hosts[0], ",".join(hosts)) + "?target_session_attrs=read-write"

    def __enter__(self) -> Self:
        self.start_primary()
        environment = os.environ | self._sandbox.environment() | {"DATABASE_URL": self.url}
        subprocess.run([sys.executable, "-m", "django", "migrate", "-v0"], env=environment, check=True)
        return self

    def __exit__(self, *_: object) -> None:
        for host in list(self._servers):
            self._remove(host)
        self._reservations.release()
        remove_postgres(directory=self._directory)

    @property
    def primary_address(self) -> tuple[str, int]:
        return HOST, self._ports[self._primary]

    def url_through(self, port: int) -> str:
        """Return a URL without options for one address, such as that of a proxy."""
        return postgres_url(directory=self._directory, port=port)

    def start_primary(self) -> None:
        self._servers[self._primary] = self._sandbox.run(self._specs[self._primary])

    def stop_primary(self) -> None:
        self._servers.pop(self._primary).stop()

    def kill_primary(self) -> None:
        self._signal(self._primary, signal.SIGKILL)

    def freeze_primary(self) -> None:
        """Its kernel still accepts connections and data, but nothing answers."""
        self._signal(self._primary, signal.SIGSTOP)

    def make_primary_read_only(self) -> None:
        """It keeps its connections, as in the switchover of a managed service."""
        with psycopg.connect(self._primary_url, autocommit=True) as primary:
            primary.execute("ALTER SYSTEM SET default_transaction_read_only = on")
            primary.execute("SELECT pg_reload_conf()")

    @contextmanager
    def frozen_standby(self) -> Iterator[None]:
        """The primary still answers, but its commits wait."""
        self._signal(self._standby, signal.SIGSTOP)
        try:
            yield
        finally:
            self._signal(self._standby, signal.SIGCONT)

    def promote(self) -> None:
        self._run("pg_ctl", "promote", "-D", self._specs[self._standby].argv[2])
        self._primary, self._standby = self._standby, self._primary

    def add_standby(self) -> None:
        """Replace the other host with a copy of the primary, and wait until commits depend on it."""
        spec = self._specs[self._standby]
        self._remove(self._standby)
        shutil.rmtree(data := Path(spec.argv[2]), ignore_errors=True)
        data.mkdir(mode=0o700)
        if spec.user is not None:
            shutil.chown(data, spec.user)
        options = "--write-recovery-conf", "--checkpoint=fast", "--no-sync"
        self._run("pg_basebackup", "-d", self._primary_url, "-D", str(data), *options)
        self._servers[self._standby] = self._sandbox.run(spec)
        with psycopg.connect(self._primary_url, autocommit=True) as primary:
            # The copy lacks this setting, so it commits alone after its promotion.
            primary.execute("ALTER SYSTEM SET synchronous_standby_names = '*'")
            primary.execute("SELECT pg_reload_conf()")
            deadline = time.monotonic() + TIMEOUT_SECONDS
            while not primary.execute("SELECT FROM pg_stat_replication WHERE sync_state = 'sync'").rowcount:
                if time.monotonic() > deadline:
                    raise TimeoutError("The standby has not caught up.")
                time.sleep(0.1)

    @property
    def _primary_url(self) -> str:
        return self.url_through(self._ports[self._primary])

    def _remove(self, host: int) -> None:
        if host in self._servers:
            # Unlike a kill, an immediate shutdown frees the shared memory.
            self._signal(host, signal.SIGQUIT)
            self._signal(host, signal.SIGCONT)
            self._servers.pop(host).stop()

    def _signal(self, host: int, number: signal.Signals) -> None:
        """Each of PostgreSQL's processes has its own process group."""
        if self._servers[host].returncode is None:
            with suppress(psutil.NoSuchProcess):
                parent = psutil.Process(self._servers[host].pid)
                parent.suspend()  # It must start no further child.
                for process in (*parent.children(), parent):
                    with suppress(psutil.NoSuchProcess):
                        process.send_signal(number)

    def _run(self, program: str, *arguments: str) -> None:
        spec = self._specs[0]
        argv = str(Path(spec.argv[0]).with_name(program)), *arguments
        subprocess.run(argv, cwd="/", user=spec.user, group=spec.group, stdout=subprocess.DEVNULL, check=True)
