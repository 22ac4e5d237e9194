"""Run real servers and product processes in a temporary directory, for tests and benchmarks."""

import os
import shutil
import tempfile
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from uuid import uuid4

import jwt
import redis

from launch.embedded import embedded_postgres, embedded_valkey, postgres_url, remove_postgres, valkey_url
from launch.ports import HOST, PortReservations, free_port
from launch.processes.logs import RotatingLog
from launch.processes.process import LaunchError, ManagedProcess, ProcessSpec, Watchdog
from launch.services import beat_spec, replicator_spec, web_spec, worker_spec

LOG_TAIL_LINES = 60
"""Number of log lines in the error for a process that fails to start."""
SECRET_KEY = "a secret key that only sandboxes know, of more than fifty bytes"
TOKEN_SECRET = "a token secret that only sandboxes know, of more than 32 bytes"


def token(role: str) -> str:
    """Return a bearer token for the role that every sandbox node accepts."""
    return jwt.encode({"sub": role}, jwt.Key.load(TOKEN_SECRET, "HS256"))


class Sandbox:
    """The PostgreSQL and Valkey servers of one pytest process.

    The constructor chooses the addresses, because Django's settings need them before the servers start.
    DATABASE_URL and REDIS_URL replace the embedded servers.
    """

    def __init__(self, *, durable: bool = False) -> None:
        self.directory = Path(tempfile.mkdtemp(prefix="scalable-sandbox-"))
        self.directory.chmod(0o755)  # PostgreSQL may run as another user
        self._durable = durable
        self._postgres_port = free_port()
        self._valkey_port = free_port()
        self._embeds_postgres = "DATABASE_URL" not in os.environ
        self._embeds_valkey = "REDIS_URL" not in os.environ
        self._running: list[ManagedProcess] = []
        self._watchdog: Watchdog | None = None
        self._log_count = 0
        self.postgres_settings: dict[str, str] = {}
        """What `./run up` adds to the environment for an embedded PostgreSQL. `start` fills it."""

    def environment(self) -> dict[str, str]:
        """Return the environment variables that point a process at this sandbox."""
        postgres = postgres_url(directory=self.directory / "postgres", port=self._postgres_port)
        valkey = valkey_url(directory=self.directory / "valkey", port=self._valkey_port)
        return {
            "DJANGO_SETTINGS_MODULE": "scalable.settings",
            "DATABASE_URL": os.environ.get("DATABASE_URL", postgres),
            "REDIS_URL": os.environ.get("REDIS_URL", valkey),
            "SCALABLE_DATA_DIR": str(self.directory),
            "SCALABLE_RETENTION_SECONDS": "0",  # Tests and benchmarks cannot wait a day for pruning.
            "SCALABLE_SECRET_KEY": SECRET_KEY,
            "SCALABLE_TOKEN_SECRET": TOKEN_SECRET,
        }

    @property
    def is_started(self) -> bool:
        return self._watchdog is not None

    def start(self) -> None:
        """Start the embedded servers, unless they are already running."""
        if self.is_started:
            return
        self._watchdog = Watchdog()
        self._start_postgres()
        if self._embeds_valkey:
            directory = self.directory / "valkey"
            self.run(embedded_valkey(directory=directory, port=self._valkey_port, durable=self._durable).spec)

    def _start_postgres(self) -> None:
        if self._embeds_postgres:
            directory = self.directory / "postgres"
            postgres = embedded_postgres(directory=directory, port=self._postgres_port, durable=self._durable)
            self.postgres_settings = postgres.settings
            self.run(postgres.spec)

    def run(self, spec: ProcessSpec) -> ManagedProcess:
        """Start a process. The sandbox stops it on exit."""
        self._log_count += 1
        log = RotatingLog(self.directory / "logs" / f"{spec.name}-{self._log_count}.log", name=spec.name)
        process = self._managed(spec, log)
        try:
            process.start()
        except LaunchError as error:  # include the log, because it is deleted with the sandbox
            raise LaunchError(f"{error.message}\n{process.log.tail(LOG_TAIL_LINES)}", error.hint) from None
        self._running.append(process)
        return process

    def _managed(self, spec: ProcessSpec, log: RotatingLog) -> ManagedProcess:
        return ManagedProcess(spec, log=log, watchdog=self._watchdog)

    def clear_redis(self) -> None:
        """Delete all keys from the embedded Valkey. An external server is left unchanged."""
        if self._embeds_valkey:
            with redis.Redis.from_url(self.environment()["REDIS_URL"]) as client:
                client.flushall()

    def stop(self) -> None:
        """Stop all processes in reverse order and delete their data."""
        for process in reversed(self._running):
            process.stop()
        if self._watchdog is not None:
            self._watchdog.close()
        remove_postgres(directory=self.directory / "postgres")
        shutil.rmtree(self.directory, ignore_errors=True)


@dataclass(frozen=True)
class LiveNode:
    """A running node with its HTTP URL and the tokens that it accepts."""

    url: str
    process: ManagedProcess
    admin_token: str
    system_token: str
    binary_url: str = ""

    @property
    def socket_url(self) -> str:
        return self.url.replace("http", "ws", 1)

    @property
    def headers(self) -> dict[str, str]:
        """HTTP headers that authenticate as the superuser."""
        return {"Authorization": f"Bearer {self.admin_token}"}


class ProcessFactory:
    """Start product processes with a common environment and stop them together."""

    def __init__(self, sandbox: Sandbox, environment: Mapping[str, str]) -> None:
        self._sandbox = sandbox
        self._environment = dict(environment)
        self._ports = PortReservations(HOST)
        self.processes: list[ManagedProcess] = []

    def run(self, spec: ProcessSpec) -> ManagedProcess:
        """Start any process and wait until it is ready."""
        process = self._sandbox.run(spec)
        self.processes.append(process)
        return process

    def node(self, **environment: str) -> LiveNode:
        """Start a node on a free port. Keyword arguments are extra environment variables."""
        port, binary_port = self._ports.reserve_free(0), self._ports.reserve_free(0)
        merged = {"SCALABLE_BINARY_URL": f"pulsar://{HOST}:{binary_port}", **self._environment, **environment}
        process = self.run(web_spec(port=port, environment=merged))
        tokens = token("admin"), token("system")
        return LiveNode(f"http://{HOST}:{port}", process, *tokens, merged["SCALABLE_BINARY_URL"])

    def worker(self, *, concurrency: int = 4, **environment: str) -> ManagedProcess:
        """Start a Celery worker. Keyword arguments are extra environment variables."""
        name = f"worker-{len(self.processes)}"
        merged = {**self._environment, **environment}
        return self.run(worker_spec(environment=merged, name=name, concurrency=concurrency))

    def replicator(self, **environment: str) -> ManagedProcess:
        """Start a replicator. Keyword arguments are extra environment variables."""
        return self.run(replicator_spec(environment={**self._environment, **environment}))

    def beat(self, **environment: str) -> ManagedProcess:
        """Start Celery beat. Keyword arguments are extra environment variables."""
        schedule = self._sandbox.directory / f"beat-{uuid4().hex}"
        return self.run(beat_spec(environment={**self._environment, **environment}, schedule=schedule))

    def stop(self) -> None:
        for process in reversed(self.processes):
            process.stop()
        self._ports.release()
