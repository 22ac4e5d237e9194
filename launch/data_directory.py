"""The data directory of an instance: lock, secrets, ports, logs and service discovery file."""

import fcntl
import json
import os
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from launch.embedded.service import get_or_create_secret
from launch.processes.process import LaunchError
from launch.processes.watchdog import has_exited
from scalable.utils.files import make_private_directory, write_private_file

CLEAN_UP_SECONDS = 90
LOCK_POLL_SECONDS = 0.1
LOGIN_LINK_FILE = "login-link"
SECRETS = {"SCALABLE_SECRET_KEY": "secret-key", "SCALABLE_TOKEN_SECRET": "token-secret"}
"""Maps each signing key setting to the file that stores its generated default."""


@dataclass(frozen=True)
class RunningServices:
    """URLs and tokens that a local program needs to use a running instance."""

    urls: tuple[str, ...]
    data_directory: Path
    admin_token: str
    system_token: str
    public_urls: tuple[str, ...] = ()
    """URLs for other machines. Empty means the same as `urls`."""
    binary_urls: tuple[str, ...] = ()
    """Each node's URL for Pulsar's clients."""

    @property
    def url(self) -> str:
        """The local URL of the first web node."""
        return self.urls[0]

    @property
    def log_directories(self) -> tuple[Path, ...]:
        """The directories with the logs of the services and of the batch jobs."""
        return self.data_directory / "logs", self.data_directory / "spark" / "jobs"

    @property
    def display_urls(self) -> tuple[str, ...]:
        """The node URLs to show to the user."""
        return self.public_urls or self.urls


class DataDirectory:
    """Access to the state files of one instance. `acquire` takes exclusive ownership."""

    def __init__(self, path: Path) -> None:
        self.path = path.resolve()
        self._lock_descriptor: int | None = None
        self.previous_owner: int | None = None
        """The id of the process that had locked the directory, or its original, before `acquire`."""

    @property
    def logs(self) -> Path:
        return self.path / "logs"

    @property
    def lock_descriptor(self) -> int:
        """The lock's file descriptor. A child that inherits it keeps the directory locked."""
        if self._lock_descriptor is None:
            raise LaunchError(f"{self.path} is not locked")
        return self._lock_descriptor

    def acquire(self, report: Callable[[str], None]) -> None:
        """Lock the directory. Raise LaunchError if it is in use or not writable.

        If the previous supervisor was killed, wait for its watchdog to stop the remaining processes and
        release the lock.
        """
        descriptor = self._open_lock()
        deadline, reported = time.monotonic() + CLEAN_UP_SECONDS, False
        while not _try_lock(descriptor):
            owner = os.pread(descriptor, 32, 0).decode().strip()
            if _alive(owner) or time.monotonic() > deadline:
                os.close(descriptor)
                raise LaunchError(
                    f"{self.path} is in use by another instance (process {owner or 'unknown'})",
                    "stop it with Ctrl-C or SIGTERM, or choose another directory with --data-dir",
                )
            if not reported:
                report("waiting for the previous instance's processes to stop")
                reported = True
            time.sleep(LOCK_POLL_SECONDS)

        owner = os.pread(descriptor, 32, 0).decode().strip()
        self.previous_owner = int(owner) if owner.isdigit() else None
        os.ftruncate(descriptor, 0)
        os.pwrite(descriptor, f"{os.getpid()}\n".encode(), 0)
        self._lock_descriptor = descriptor

    def _open_lock(self) -> int:
        try:
            # Under root, PostgreSQL runs as another account, which must reach its cluster in this directory.
            make_private_directory(self.path, mode=0o711 if os.geteuid() == 0 else 0o700)
            make_private_directory(self.logs)
            make_private_directory(self.path / "spark")
            return os.open(self.path / "lock", os.O_RDWR | os.O_CREAT, 0o600)
        except OSError as error:
            raise LaunchError(
                f"the data directory {self.path} cannot be used ({error.strerror})",
                "run as the directory's owner, or choose another directory with --data-dir",
            ) from None

    def release(self) -> None:
        if self._lock_descriptor is not None:
            os.close(self._lock_descriptor)
            self._lock_descriptor = None

    def secret(self, name: str) -> str:
        """Return the named secret, generating it on first use."""
        return get_or_create_secret(self.path / name)

    def read_json(self, name: str) -> Any:
        """Return the parsed file, or None if it is missing or invalid."""
        try:
            return json.loads((self.path / name).read_text())
        except OSError, ValueError:
            return None

    def write_json(self, name: str, value: Any) -> None:
        write_private_file(self.path / name, json.dumps(value) + "\n")

    def ports(self) -> dict[str, int]:
        """Return the ports used by the previous start, by service name."""
        saved = self.read_json("ports.json")
        return {str(name): int(port) for name, port in saved.items()} if isinstance(saved, dict) else {}

    def publish(
        self,
        urls: Sequence[str],
        environment: Mapping[str, str] | None = None,
        *,
        public_urls: Sequence[str] = (),
        binary_urls: Sequence[str] = (),
    ) -> RunningServices:
        """Write `services.json` so that other commands can find this instance.

        `environment` holds the variables that clients need to connect, such as TLS settings.
        """
        services = {
            "url": urls[0],
            "urls": list(urls),
            "publicUrls": list(public_urls),
            "binaryUrls": list(binary_urls),
            "environment": dict(environment or {}),
            "pid": os.getpid(),
        }
        self.write_json("services.json", services)
        return self._services(urls, public_urls, binary_urls)

    def unpublish(self) -> None:
        (self.path / "services.json").unlink(missing_ok=True)

    def running(self) -> RunningServices | None:
        """Return the running instance's services, or None. Adds its client settings to `os.environ`."""
        saved = self.read_json("services.json")
        if not isinstance(saved, dict) or not self.is_locked():
            return None
        os.environ.update(saved["environment"])
        return self._services(saved["urls"], saved["publicUrls"], saved.get("binaryUrls", ()))

    def _services(
        self, urls: Sequence[str], public_urls: Sequence[str], binary_urls: Sequence[str]
    ) -> RunningServices:
        admin, system = ((self.path / f"{role}-token").read_text().strip() for role in ("admin", "system"))
        return RunningServices(tuple(urls), self.path, admin, system, tuple(public_urls), tuple(binary_urls))

    def is_locked(self) -> bool:
        """Return whether a supervisor owns the directory."""
        try:
            descriptor = os.open(self.path / "lock", os.O_RDWR)
        except OSError:
            return False
        try:
            return not _try_lock(descriptor)
        finally:
            os.close(descriptor)


@contextmanager
def exclusive_lock(path: Path, description: str, hint: str) -> Iterator[None]:
    """Hold an exclusive file lock for the block. Raise LaunchError if it is already held."""
    with path.open("w") as lock:
        if not _try_lock(lock.fileno()):
            raise LaunchError(f"{description} is already running", hint)
        yield


def _try_lock(descriptor: int) -> bool:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def _alive(pid: str) -> bool:
    return pid.isdigit() and not has_exited(int(pid))
