"""Run `scalable-topics worker` as a real process."""

import os
import signal
import subprocess
import sys
from contextlib import suppress
from typing import NamedTuple

import psutil

from tests.support.paths import ROOT
from tests.support.waiting import TIMEOUT_SECONDS

HANDLER = "tests.support.client.recording_handler:handle"


class Call(NamedTuple):
    pid: int
    key: str
    number: int


class WorkerCommand:
    """The command, in a process group of its own, with the subscription `billing`. Use it with `with`."""

    def __init__(self, directory, url, token, topic, *options):
        directory.mkdir(exist_ok=True)
        self._calls_file, self._log_file = directory / "calls", directory / "log"
        self._calls_file.touch()

        command = [sys.executable, "-m", "scalable.cli", "worker", topic, HANDLER, "-s", "billing"]
        environment = {"SCALABLE_URL": url, "SCALABLE_TOKEN": token, "HANDLER_LOG": str(self._calls_file)}
        with self._log_file.open("w") as log:
            self.process = subprocess.Popen(
                [*command, "--serializer=text", *options],
                cwd=ROOT,
                env=os.environ | environment,
                stderr=log,
                start_new_session=True,
            )

    @property
    def log(self):
        return self._log_file.read_text()

    def list_calls(self, event="finished"):
        lines = map(str.split, self._calls_file.read_text().splitlines())
        return [Call(int(pid), key, int(number)) for kind, pid, key, number in lines if kind == event]

    def list_workers(self):
        """Return the child processes, without the standard library's resource tracker."""
        workers = []
        with suppress(psutil.NoSuchProcess):
            for child in psutil.Process(self.process.pid).children():
                with suppress(psutil.NoSuchProcess):
                    if "--multiprocessing-fork" in child.cmdline():
                        workers.append(child)
        return workers

    def press_ctrl_c(self):
        os.killpg(self.process.pid, signal.SIGINT)

    def wait(self):
        return self.process.wait(TIMEOUT_SECONDS)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        workers = self.list_workers()
        self.process.kill()
        self.process.wait()
        for worker in workers:
            with suppress(psutil.NoSuchProcess):
                worker.kill()
        sys.stdout.write(self.log)
