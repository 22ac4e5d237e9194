"""An upgrade to the next version, with a migration, while applications run."""

import json
import os
import shutil
import subprocess
import sys
import threading
from collections import defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from itertools import count
from pathlib import Path
from uuid import uuid4

import pytest

from launch.ports import free_port
from launch.processes.process import ROOT, ManagedProcess, ProcessSpec
from launch.services import web_spec, worker_spec
from scalable.client import Admin, Producer, QueueConsumer, StreamConsumer, TransactionClient
from scalable.domain.versions import VERSION
from scalable.metadata.versions import find_last_migration, hash_schema
from tests.support.databases import MigratedSandbox
from tests.support.waiting import wait_until
from tools.sandbox import ProcessFactory, Sandbox, token

pytestmark = [pytest.mark.slow, pytest.mark.fresh_servers, pytest.mark.timeout(600)]

NEXT_VERSION = "99.0.0"
TOPIC, TOKEN, KEYS = "public/default/upgraded", token("admin"), 8
WIDENED_TABLES = ("scalable_node", "scalable_segment", "scalable_subscription", "scalable_topic")
MIGRATION = """\
from django.db import migrations


class Migration(migrations.Migration):
    dependencies = [("scalable", "{previous}")]
    operations = [migrations.RunSQL("ALTER TABLE {table} ADD COLUMN added integer")]
"""


@pytest.fixture
def environment(sandbox: MigratedSandbox) -> Iterator[dict[str, str]]:
    """A separate database, because the test changes its schema."""
    name = f"upgrade_{uuid4().hex}"
    yield {**sandbox.environment(), "DATABASE_URL": sandbox.create_database(name)}
    sandbox.drop_database(name)


@pytest.fixture
def servers(sandbox: Sandbox, environment: dict[str, str]) -> Iterator[ProcessFactory]:
    factory = ProcessFactory(sandbox, environment)
    yield factory
    factory.stop()
    for process in factory.processes:
        sys.stdout.write(f"\n{process.log.path.name}:\n{process.log.tail(60)}\n")


@pytest.fixture
def release(tmp_path: Path) -> Path:
    """A copy of the code, recorded as a release."""
    package = shutil.copytree(ROOT / "scalable", tmp_path / "release/scalable")
    record = {"version": VERSION, "checksum": hash_schema()}
    (package / "migrations/last_release.json").write_text(json.dumps(record))
    return package.parent


@pytest.fixture
def next_release(tmp_path: Path) -> Path:
    """A copy of the code with a new version, new SQL functions, and new columns in busy tables."""
    package = shutil.copytree(ROOT / "scalable", tmp_path / "scalable")
    versions = package / "domain/versions.py"
    versions.write_text(
        versions.read_text().replace(f'\nVERSION = "{VERSION}"', f'\nVERSION = "{NEXT_VERSION}"')
    )
    previous = find_last_migration()
    for table in WIDENED_TABLES:
        migration = MIGRATION.format(previous=previous, table=table)
        previous = f"9999_{table}"
        (package / f"migrations/{previous}.py").write_text(migration)
    with (package / "storage/postgres/sql/append.sql").open("a") as sql:
        sql.write("CREATE FUNCTION added() RETURNS integer RETURN 1;\n")
    return tmp_path


class Applications:
    """A producer, a transactional producer, a stream consumer and a queue consumer. None handles an error."""

    def __init__(self, urls: list[str], pool: ThreadPoolExecutor) -> None:
        self._urls = urls
        self.sent: dict[str, list[int]] = defaultdict(list)
        self.streamed: dict[str, list[int]] = defaultdict(list)
        self.queued: set[tuple[str, int]] = set()
        self.is_producing, self.is_consuming = threading.Event(), threading.Event()
        self.is_producing.set()
        self.is_consuming.set()
        self.producers = [pool.submit(self._produce), pool.submit(self._transact)]
        self.consumers = [pool.submit(self._stream), pool.submit(self._work)]

    def _produce(self) -> None:
        with Producer(self._urls, TOPIC, TOKEN) as producer:
            for number in self._count():
                for receipt in [producer.submit(f"key-{key}", str(number)) for key in range(KEYS)]:
                    receipt.result()
                for key in range(KEYS):
                    self.sent[f"key-{key}"].append(number)

    def _transact(self) -> None:
        with TransactionClient(self._urls, TOKEN) as client, Producer(self._urls, TOPIC, TOKEN) as producer:
            for number in self._count():
                with client.transaction(timeout_seconds=120) as transaction:
                    producer.submit("transacted", str(number), transaction=transaction)
                self.sent["transacted"].append(number)

    def _count(self) -> Iterator[int]:
        for number in count():
            if not self.is_producing.is_set():
                return
            yield number

    def _stream(self) -> None:
        with StreamConsumer(self._urls, TOPIC, "stream", TOKEN) as consumer:
            while self.is_consuming.is_set():
                with suppress(TimeoutError):
                    message = consumer.receive(timeout_seconds=0.2)
                    self.streamed[str(message.key)].append(int(message.value))
                    consumer.acknowledge(message)

    def _work(self) -> None:
        with QueueConsumer(self._urls, TOPIC, "queue", TOKEN) as consumer:
            while self.is_consuming.is_set():
                with suppress(TimeoutError):
                    message = consumer.receive(timeout_seconds=0.2)
                    self.queued.add((str(message.key), int(message.value)))
                    consumer.acknowledge(message)

    def wait_for(self, condition: Callable[[], bool]) -> None:
        running: list[Future[None]] = [*self.producers, *self.consumers]
        wait_until(lambda: any(each.done() and each.result() for each in running) or condition())

    def wait_for_progress(self) -> None:
        """Wait until both consumers have received a new message of each producer."""
        wanted = [(key, len(self.sent[key]) + 1) for key in ("key-0", "transacted")]
        self.wait_for(lambda: all(n in self.streamed[key] and (key, n) in self.queued for key, n in wanted))


def run_command(*arguments: str, directory: Path, environment: dict[str, str]) -> tuple[int, str]:
    command, merged = [sys.executable, "-m", "scalable", *arguments], {**os.environ, **environment}
    merged["PYTHONPATH"] = str(ROOT)  # The directory comes first.
    result = subprocess.run(command, cwd=directory, env=merged, capture_output=True, text=True, check=False)
    return result.returncode, result.stdout + result.stderr


def test_applications_notice_no_upgrade(
    environment: dict[str, str], servers: ProcessFactory, release: Path, next_release: Path
) -> None:
    def start(spec: ProcessSpec) -> ManagedProcess:
        # `env` keeps the fork server, which has the repository's code, from starting the process.
        return servers.run(replace(spec, argv=("env", f"PYTHONPATH={ROOT}", *spec.argv), directory=release))

    def upgrade(process: ManagedProcess) -> None:
        process.stop()
        servers.run(replace(process.spec, directory=next_release))

    def run_next(*arguments: str) -> tuple[int, str]:
        return run_command(*arguments, directory=next_release, environment=environment)

    nodes = [start(web_spec(port=free_port(), environment=environment)) for _ in range(2)]
    worker = start(worker_spec(environment=environment, name="upgraded"))
    urls = [node.spec.environment["SCALABLE_NODE_URL"] for node in nodes]
    with Admin(urls, TOKEN) as admin, ThreadPoolExecutor(4) as pool:
        admin.create_topic(TOPIC, initial_segments=4)
        applications = Applications(urls, pool)
        try:
            applications.wait_for_progress()
            status, output = run_next("serve")
            assert (status, "Run `scalable-topics-server migrate` first" in output) == (1, True), output
            status, output = run_next("migrate")
            assert (status, "Applying scalable.9999_" in output) == (0, True), output
            for segment_id, process in enumerate((*nodes, worker)):
                applications.wait_for_progress()
                admin.split(TOPIC, segment_id)
                upgrade(process)
            applications.wait_for_progress()
            applications.is_producing.clear()
            for producer in applications.producers:
                producer.result()
            sent = {(key, number) for key, numbers in applications.sent.items() for number in numbers}
            applications.wait_for(
                lambda: (
                    applications.queued == sent
                    and all(
                        numbers[-1] in applications.streamed[key]
                        for key, numbers in applications.sent.items()
                    )
                )
            )
        finally:
            applications.is_producing.clear()
            applications.is_consuming.clear()
        for consumer in applications.consumers:
            consumer.result()
        assert applications.streamed == applications.sent
        assert [node["version"].partition("+")[0] for node in admin.list_nodes()] == [NEXT_VERSION] * 2
        assert admin.get_health()["restarts"] == []


def test_changed_clone_cannot_migrate_beside_a_node_of_the_same_version(
    environment: dict[str, str], servers: ProcessFactory, next_release: Path
) -> None:
    shutil.copy(ROOT / "scalable/domain/versions.py", next_release / "scalable/domain")
    node = servers.node()
    status, output = run_command("migrate", directory=next_release, environment=environment)
    assert (status, node.url in output, "Applying" in output) == (1, True, False), output
    node.process.stop()
    status, output = run_command("migrate", directory=next_release, environment=environment)
    assert (status, "Applying scalable.9999_" in output) == (0, True), output
