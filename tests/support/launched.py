"""Start a complete instance with the launcher."""

import json
import os
import signal
import subprocess
import sys
import urllib.request
import uuid
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import patch

import psutil
import pytest

from launch.data_directory import DataDirectory
from launch.embedded import remove_postgres
from launch.processes.process import ROOT
from launch.template import copy_template
from tests.support.children import MARK, marked, user_environment
from tests.support.waiting import wait_until

START_SECONDS = 180


def fill_from_template(data: Path) -> None:
    """Give a new data directory the state after a first start, which saves initdb and the migrations."""
    with patch.dict(os.environ, user_environment(), clear=True):
        copy_template(DataDirectory(data), print)


class Launched:
    """A `./run up` process with its own data directory."""

    def __init__(self, folder: Path) -> None:
        self.data = folder / "data"
        self.mark = uuid.uuid4().hex
        self.output = folder / "output"
        self.process: subprocess.Popen[bytes] | None = None
        self.folder = folder
        self.environment: dict[str, str] = {}

    def start(self, *options: str, without: str = "--no-spark", with_replicator: bool = False) -> None:
        command = [sys.executable, "-m", "launch", "up", without, "--data-dir", str(self.data), *options]
        command += [] if with_replicator else ["--no-replicator"]
        with self.output.open("wb") as output:
            self.process = subprocess.Popen(
                command,
                env={**user_environment(), "PYTHONPATH": str(ROOT), MARK: self.mark, **self.environment},
                cwd=self.folder,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )
        wait_until(self._started_or_exited, timeout_seconds=START_SECONDS)
        assert self.process.poll() is None, self.output.read_text()

    @property
    def admin_token(self) -> str:
        return (self.data / "admin-token").read_text().strip()

    def _started_or_exited(self) -> bool:
        assert self.process is not None
        return self.process.poll() is not None or "Console" in self.output.read_text()

    @property
    def url(self) -> str:
        return str(json.loads((self.data / "services.json").read_text())["url"])

    @property
    def urls(self) -> list[str]:
        return [str(url) for url in json.loads((self.data / "services.json").read_text())["urls"]]

    @property
    def binary_urls(self) -> list[str]:
        return [str(url) for url in json.loads((self.data / "services.json").read_text())["binaryUrls"]]

    def signal(self, number: signal.Signals) -> int:
        """Signal only the supervisor and return its exit status."""
        assert self.process is not None
        self.process.send_signal(number)
        return self.process.wait(60)

    def children(self, *words: str) -> list[psutil.Process]:
        """Return the processes whose command line has all the words, oldest first."""
        found = [p for p in marked(self.mark) if all(word in command_line(p) for word in words)]
        return sorted(found, key=lambda process: float(process.create_time()))

    def child(self, *words: str) -> psutil.Process:
        """Return the child whose command line has all the words."""
        found = self.children(*words)
        assert found, f"no process with {words}"
        return found[0]

    def replaced(self, gone: psutil.Process, *words: str) -> bool:
        """Return whether a new process has replaced `gone`."""
        pids = [process.pid for process in self.children(*words)]
        return gone.pid not in pids and pids != []

    def clean(self) -> None:
        if self.process is not None and self.process.poll() is None:
            self.signal(signal.SIGTERM)
        remove_postgres(directory=self.data / "postgres")


def command_line(process: psutil.Process) -> str:
    """Return the command line, or an empty string if the process has exited."""
    try:
        return " ".join(process.cmdline())
    except psutil.Error:
        return ""


@pytest.fixture
def launched(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Launched]:
    """An instance that is not started yet. With the marker `fresh_servers`, it has no data directory."""
    instance = Launched(tmp_path)
    if not request.node.get_closest_marker("fresh_servers"):
        fill_from_template(instance.data)
    yield instance
    instance.clean()


def is_healthy(url: str) -> bool:
    try:
        with urllib.request.urlopen(f"{url}/livez", timeout=20) as response:
            return bool(response.status == 200)
    except OSError:
        return False
