"""Run other versions of the code, and applications that must not notice an upgrade."""

import os
import signal
import subprocess
import sys
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from uuid import uuid4

import pytest

from launch.ports import free_port
from launch.processes.process import ROOT, LaunchError, ProcessSpec
from launch.services import SERVER, web_spec, worker_spec
from tests.support.client import steady_traffic
from tests.support.client.steady_traffic import FAILING_SUBSCRIPTIONS, SUBSCRIPTIONS, list_keys
from tests.support.databases import MigratedSandbox
from tests.support.waiting import wait_until
from tools.bench.last_release import check_out
from tools.sandbox import ProcessFactory, token

STOP_TIMEOUT_SECONDS = 60
"""Long enough for a busy machine, because a process that must be killed counts as a failure."""


def check_out_or_skip(commit: str, directory: Path) -> Path:
    """Put the code of a release into a directory, and return the directory."""
    try:
        check_out(commit, directory)
    except LaunchError:
        pytest.skip(f"This clone lacks commit {commit}. Run `git fetch --unshallow`.")
    return directory


def with_code(spec: ProcessSpec, directory: Path) -> ProcessSpec:
    """Make a process import the code in `directory`. The repository supplies any missing package."""
    # `env` keeps the fork server, which has the repository's code, from starting the process.
    search_path = os.pathsep.join(map(str, (directory, ROOT)))
    return replace(spec, argv=("env", f"PYTHONPATH={search_path}", *spec.argv), directory=directory)


def run_command(*arguments: str, directory: Path, environment: Mapping[str, str]) -> tuple[int, str]:
    """Run `scalable-topics-server` with the code in `directory`. Return its exit status and its output."""
    spec = with_code(ProcessSpec(name="command", argv=(*SERVER, *arguments)), directory)
    result = subprocess.run(
        spec.argv,
        cwd=directory,
        env={**os.environ, **environment},
        capture_output=True,
        text=True,
        check=False,
    )
    return result.returncode, result.stdout + result.stderr


@contextmanager
def empty_database(sandbox: MigratedSandbox) -> Iterator[dict[str, str]]:
    """Create a database without tables. Yield the environment of its processes."""
    name = f"upgrade_{uuid4().hex}"
    yield {
        **sandbox.environment(),
        "DATABASE_URL": sandbox.create_database(name, template="template1"),
        "SCALABLE_RETENTION_SECONDS": "86400",
    }
    sandbox.drop_database(name)


@contextmanager
def serve(code: Path, sandbox: MigratedSandbox, environment: Mapping[str, str]) -> Iterator[str]:
    """Migrate the database with the code in a directory, and run a node and a worker. Yield the URL."""
    # Django's checks demand the console's third-party files, which an old release would have to download.
    environment = {**environment, "CELERY_SKIP_CHECKS": "true"}
    status, output = run_command("migrate", "--skip-checks", directory=code, environment=environment)
    assert status == 0, output

    node = web_spec(port=free_port(), environment=environment)
    processes = ProcessFactory(sandbox, environment)
    try:
        for spec in (node, worker_spec(environment=environment, concurrency=1)):
            processes.run(with_code(replace(spec, stop_timeout_seconds=STOP_TIMEOUT_SECONDS), code))
        yield node.environment["SCALABLE_NODE_URL"]
    finally:
        processes.stop()


class Applications:
    """A process that runs `steady_traffic.py` with the SDK in the directory `sdk`.

    The messages of each key are the numbers from 0 on. The producers wait `interval_seconds` between two.
    """

    def __init__(
        self,
        processes: ProcessFactory,
        *,
        name: str,
        urls: Sequence[str],
        topic: str,
        sdk: Path,
        directory: Path,
        interval_seconds: float = 0,
        dead_letter_topic: str | None = None,
    ) -> None:
        self.name = name
        self.sent: dict[str, list[int]] = defaultdict(list)
        self.received: dict[str, dict[str, list[int]]] = {
            kind: defaultdict(list) for kind in (*SUBSCRIPTIONS, *FAILING_SUBSCRIPTIONS)
        }
        self.sources = [self]
        """The applications whose messages arrive in the topic. Add those of the peers."""

        self._sdk = sdk
        self._are_producers_finished = False
        self._journal = directory / f"journal-{uuid4().hex}"
        self._journal.touch()
        self._journal_offset = 0

        arguments = [name, topic, str(self._journal), str(interval_seconds), *urls]
        if dead_letter_topic:
            arguments.append(f"--dead-letter-topic={dead_letter_topic}")
        spec = ProcessSpec(
            name=f"{name}-applications",
            # Without -P, the program's neighbours would hide modules of the same name.
            argv=(sys.executable, "-P", steady_traffic.__file__, *arguments),
            environment={"SCALABLE_TOKEN": token("admin")},
            stop_timeout_seconds=STOP_TIMEOUT_SECONDS,
        )
        self._process = processes.run(with_code(spec, sdk))

    def count_sent(self) -> dict[str, int]:
        """Return the number of confirmed messages of each key, from all sources."""
        counts = {}
        for source in self.sources:
            source._read_journal()
            counts.update({key: len(source.sent[key]) for key in list_keys(source.name)})
        return counts

    def wait_for_progress(self, subscriptions: Sequence[str] = SUBSCRIPTIONS, *, messages: int = 1) -> None:
        """Wait until the subscriptions have received messages of every key that were sent after this call."""
        # The next message of a key may be on its way already.
        wanted = {key: count + messages for key, count in self.count_sent().items()}
        for subscription in subscriptions:
            self._wait_for_messages(subscription, wanted)

    def stop_producers(self) -> None:
        self._process.send_signal(signal.SIGUSR1)
        self._wait_until(lambda: self._are_producers_finished, f"the producers of {self.name} to stop")

    def has_received(self, subscription: str, counts: Mapping[str, int]) -> bool:
        """Return whether a subscription has the first `counts` messages of each key, in any order."""
        self._read_journal()
        received = self.received[subscription]
        return all(set(received[key]).issuperset(range(count)) for key, count in counts.items())

    def finish(self) -> None:
        """Check that every subscription gets all messages, and stop. The producers must have stopped."""
        counts = self.count_sent()
        for subscription in SUBSCRIPTIONS:
            self._wait_for_messages(subscription, {key: count - 1 for key, count in counts.items()})

        sent = {key: list(range(count)) for key, count in counts.items()}
        self._wait_until(
            lambda: self.has_received("queue", counts), f"the older messages of {self.name}-queue"
        )

        self._process.stop()
        assert self._process.returncode == 0, self._process.log.tail(40)
        self._parse_new_lines()

        # This consumer would also get a message that was stored twice.
        assert self.received["single"] == sent
        for subscription in ("shared", "worker", "group"):
            # Delivery is at least once, and a key that moves to another consumer may repeat messages.
            received = self.received[subscription]
            first_deliveries = {key: list(dict.fromkeys(numbers)) for key, numbers in received.items()}
            assert first_deliveries == sent, subscription

    def _wait_for_messages(self, subscription: str, wanted: Mapping[str, int]) -> None:
        for key, number in wanted.items():
            self._wait_for_message(subscription, key, number)

    def _wait_for_message(self, subscription: str, key: str, number: int) -> None:
        numbers = self.received[subscription][key]
        what = f"{self.name}-{subscription} to receive message {number} of the key {key}"
        self._wait_until(lambda: number in numbers, what)

    def _wait_until(self, condition: Callable[[], bool], what: str) -> None:
        def poll() -> bool:
            for source in self.sources:
                source._read_journal()
            return condition()

        wait_until(poll, what)

    def _read_journal(self) -> None:
        """Read what has happened since the last call. Fail if the process has ended with an error."""
        if self._process.returncode:
            self._process.drain_output()
            raise AssertionError(f"The applications of {self.name} failed:\n{self._process.log.tail(40)}")
        self._parse_new_lines()

    def _parse_new_lines(self) -> None:
        with self._journal.open("rb") as journal:
            journal.seek(self._journal_offset)
            *lines, _incomplete = journal.read().split(b"\n")

        for line in lines:
            self._journal_offset += len(line) + 1
            event, details = line.decode().split(" ", 1)
            if event == "sdk":
                assert Path(details).is_relative_to(self._sdk / "scalable"), f"{details} is the wrong SDK."
            elif event == "finished":
                self._are_producers_finished = True
            else:
                key, number = details.split()
                numbers_by_key = self.sent if event == "sent" else self.received[event]
                numbers_by_key[key].append(int(number))
