"""Pytest fixtures that run a real, disposable server. See docs/how-to/testing.md.

The server is the separate program `scalable-topics-dev`, so its Django settings never meet the application's.
All pytest-xdist workers share one server, and coordinate through three file locks:

* `users`: each worker holds it in shared mode. The server waits for it, and then stops.
* `server`: the server holds it until it exits.
* `turn`: lets one worker at a time arrive or leave.
"""

import json
import os
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, TYPE_CHECKING
from uuid import uuid4

import pytest

if sys.platform != "win32":  # Pytest loads this plugin wherever the SDK is installed.
    import fcntl

if TYPE_CHECKING:  # A run without these fixtures does not pay for importing the SDK.
    from scalable.client import Admin
    from scalable.wire.rest.access import Action

START_TIMEOUT_SECONDS = 1_800
"""The first start downloads PostgreSQL and Valkey."""
POLL_SECONDS = 0.05
APPLICATION_PREFIXES = ("PYTHON", "SCALABLE_")
"""These variables configure the application's interpreter and clients, so the server does not get them."""


@dataclass(frozen=True)
class Server:
    """A running server.

    Attributes:
        url: The URL of its node.
        token: A superuser's token.
        logs: The directory with the logs of its processes.
    """

    url: str
    token: str = field(repr=False)
    logs: Path


@dataclass(frozen=True)
class Namespace:
    """One test's namespace.

    Attributes:
        name: The name, as `tenant/namespace`.
        admin: A superuser's client.
    """

    name: str
    admin: Admin

    def mint_token(self, *actions: Action) -> str:
        """Return the token of a new role with only these permissions, such as `produce`, in the namespace."""
        role = f"test-{uuid4().hex[:12]}"
        self.admin.grant_on_namespace(self.name, role, actions)
        return self.admin.mint_token(role)["token"]


@pytest.fixture(scope="session")
def scalable_server_settings() -> Mapping[str, str]:
    """The server's settings, such as `SCALABLE_MAX_MESSAGE_BYTES`. Override it in the top `conftest.py`."""
    return {}


@pytest.fixture(scope="session")
def scalable_server(
    request: pytest.FixtureRequest,
    tmp_path_factory: pytest.TempPathFactory,
    scalable_server_settings: Mapping[str, str],
) -> Iterator[Server]:
    """A Scalable Topics server without Spark. It starts on first use and stops after the last test."""
    if sys.platform == "win32":
        pytest.fail("The Scalable Topics server does not run on Windows. Use WSL.", pytrace=False)

    base = tmp_path_factory.getbasetemp()
    is_xdist_worker = hasattr(request.config, "workerinput")
    home = (base.parent if is_xdist_worker else base) / "scalable-topics"
    home.mkdir(exist_ok=True)

    with (home / "users").open("w") as users:
        try:
            with _locked(home / "turn"):
                fcntl.flock(users, fcntl.LOCK_SH)  # This waits for a server that is stopping.
                _start_unless_running(home, scalable_server_settings)

            data = (home / "data").resolve()
            url = json.loads((data / "services.json").read_text())["url"]
            yield Server(url, (data / "admin-token").read_text().strip(), data / "logs")
        finally:
            with _locked(home / "turn"):
                _leave(home, users)


@pytest.fixture
def scalable_namespace(scalable_server: Server, monkeypatch: pytest.MonkeyPatch) -> Iterator[Namespace]:
    """A new, empty namespace. Clients without a URL or token use the server, and bare topic names use it.

    It sets SCALABLE_URL, SCALABLE_TOKEN and SCALABLE_NAMESPACE, and deletes the namespace afterwards.
    """
    from scalable.client import Admin
    from scalable.domain.errors import NamespaceNotFound

    name = f"public/test-{uuid4().hex[:12]}"
    monkeypatch.setenv("SCALABLE_URL", scalable_server.url)
    monkeypatch.setenv("SCALABLE_TOKEN", scalable_server.token)
    monkeypatch.setenv("SCALABLE_NAMESPACE", name)

    with Admin(scalable_server.url, scalable_server.token) as admin:
        admin.create_namespace(name)
        yield Namespace(name, admin)
        with suppress(NamespaceNotFound):
            admin.delete_namespace(name, force=True)


@contextmanager
def _locked(path: Path) -> Iterator[None]:
    with path.open("w") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield


def _try_lock(file: IO[str]) -> bool:
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def _start_unless_running(home: Path, settings: Mapping[str, str]) -> None:
    """Start the server and wait until it is ready. It inherits the `server` lock, and holds it for life."""
    with (home / "server").open("w") as lock:
        if not _try_lock(lock):
            return

        run_directory = Path(tempfile.mkdtemp(prefix="run-", dir=home))
        log = run_directory / "output.log"
        data = run_directory / "data"
        (home / "data").unlink(missing_ok=True)
        (home / "data").symlink_to(data)

        command, directory = _find_command()
        environment = {
            name: value for name, value in os.environ.items() if not name.startswith(APPLICATION_PREFIXES)
        }
        with log.open("w") as output:
            process = subprocess.Popen(
                [*command, "--data-dir", data, "--while-locked", home / "users"],
                cwd=directory,
                env={**environment, **settings},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                pass_fds=[lock.fileno()],
                start_new_session=True,  # Ctrl-C must reach only pytest, whose teardown needs the server.
            )

    # This reaps the process, and sets its `returncode`.
    threading.Thread(target=process.wait, name="scalable-topics-dev", daemon=True).start()
    deadline = time.monotonic() + START_TIMEOUT_SECONDS
    try:
        while not (data / "services.json").exists():
            if process.returncode is not None or time.monotonic() > deadline:
                pytest.fail(f"The Scalable Topics server did not start:\n{log.read_text()}", pytrace=False)
            time.sleep(POLL_SECONDS)
    except BaseException:
        process.terminate()
        process.wait()
        raise


def _find_command() -> tuple[list[str], Path | None]:
    """Return the server's command and working directory."""
    root = Path(__file__).resolve().parents[1]
    if Path(sys.prefix).resolve() == (root / ".venv").resolve():  # `./run` has installed the server here.
        return [sys.executable, "-m", "launch.dev"], root
    if program := shutil.which("scalable-topics-dev"):
        return [program], None
    pytest.fail(
        "The command scalable-topics-dev is not on the PATH. Install the server in its own environment. "
        'In a clone of Scalable Topics, run: uv tool install "./deploy/server[dev]" --with .',
        pytrace=False,
    )


def _leave(home: Path, users: IO[str]) -> None:
    """Stop using the server. Its last user waits until all its processes have exited."""
    fcntl.flock(users, fcntl.LOCK_UN)
    if _try_lock(users):
        fcntl.flock(users, fcntl.LOCK_UN)
        with _locked(home / "server"):
            pass
    else:  # Other users let this pass at once. A server that has taken the lock keeps it until it exits.
        fcntl.flock(users, fcntl.LOCK_SH)
        fcntl.flock(users, fcntl.LOCK_UN)
