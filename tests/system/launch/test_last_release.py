"""An upgrade from the last release's real code, under traffic from its SDK, beside a peer that keeps it.

East is upgraded, and west is not. Both run applications, and replicate one topic to each other.
East also has dead letters, a rate limit, a pause and scheduled jobs.
It manages the topics of an attached Pulsar cluster.
"""

import json
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path
from uuid import uuid4

import httpx
import psycopg
import pytest

from launch.embedded import embedded_valkey, valkey_url
from launch.java import java_environment
from launch.ports import free_port
from launch.processes.process import ROOT, ManagedProcess
from launch.services import beat_spec, is_healthy, replicator_spec, reporter_spec, web_spec, worker_spec
from scalable.cli.root import run
from scalable.client import Admin
from scalable.metadata.versions import BUILD, LAST_RELEASE
from tests.support.attached_upgrade import AttachedPulsar
from tests.support.client.steady_traffic import FAILING_SUBSCRIPTIONS
from tests.support.databases import MigratedSandbox
from tests.support.held_work import ORDERS, HeldWork
from tests.support.pulsar import PulsarCluster
from tests.support.upgrades import (
    STOP_TIMEOUT_SECONDS,
    Applications,
    check_out_or_skip,
    run_command,
    with_code,
)
from tests.support.waiting import wait_until
from tools.bench.last_release import COMMIT, install_libraries
from tools.sandbox import ProcessFactory, token

pytestmark = [pytest.mark.nightly, pytest.mark.slow, pytest.mark.timeout(1_500)]

NAMESPACE = "public/default"
TOPIC = f"{NAMESPACE}/orders"
CUSTOM_DEAD_LETTERS = f"{NAMESPACE}/rejects"
"""Neither its name nor a property says that it holds dead letters."""
DEAD_LETTER_TOPICS = dict(
    zip(FAILING_SUBSCRIPTIONS, (f"{TOPIC}-east-failing-DLQ", CUSTOM_DEAD_LETTERS), strict=True)
)
RETENTION_SECONDS = 86_400
TOKEN = token("admin")
INTERVAL_SECONDS = 1.0
REPLICATED_SUBSCRIPTIONS = ("shared", "queue")
INTERRUPTED_MICRO_BATCH = (
    r"^spark.*(FileFormatWriter: |Aborting task|in thread .stream execution thread"
    r"|while fetching local blocks, null|TorrentBroadcast: Store broadcast)"
)
"""Spark logs these errors if the reporter stops in a micro-batch, which its next start repeats."""
VERSIONS = """
SELECT 'node', version FROM scalable_node
UNION SELECT kind, version FROM scalable_heartbeat
UNION SELECT 'replicator', split_part(owner, '@', 2) FROM scalable_replicationlink
       WHERE lease_expires_at > now()
"""


class Installation:
    """A database, Valkey, nodes, a worker, beat and a replicator. All start with the last release."""

    def __init__(self, name: str, sandbox: MigratedSandbox, release: Path, cleanup: ExitStack) -> None:
        self.name = name
        self.directory = release.parent / name
        self.urls: list[str] = []
        self.running: dict[str, ManagedProcess] = {}
        self._release = release

        record = release / LAST_RELEASE.relative_to(ROOT)
        self.released_version: str = json.loads(record.read_text())["version"]

        database = f"{name}_{uuid4().hex}"
        valkey_port = free_port()
        valkey = embedded_valkey(directory=self.directory / "valkey", port=valkey_port, durable=False)
        self._environment = {
            **sandbox.environment(),
            "DATABASE_URL": sandbox.create_database(database, template="template1"),
            "REDIS_URL": valkey_url(directory=self.directory / "valkey", port=valkey_port),
            "SCALABLE_DATA_DIR": str(self.directory),
            "SCALABLE_RETENTION_SECONDS": str(RETENTION_SECONDS),
        }
        cleanup.callback(sandbox.drop_database, database)

        self.processes = ProcessFactory(sandbox, self._environment)
        cleanup.callback(self._stop)
        self.processes.run(valkey.spec)

        self._specs = {
            "replicator": replicator_spec(environment=self._environment, name=f"{name}-replicator"),
            "beat": beat_spec(environment=self._environment, schedule=self.directory / "schedule"),
            "worker": worker_spec(environment=self._environment, name=f"{name}-worker"),
        }

    def start(self, *, node_count: int) -> None:
        for number in range(node_count):
            spec = web_spec(
                port=free_port(), environment=self._environment, name=f"{self.name}-node-{number}"
            )
            self._specs[f"node-{number}"] = spec
            self.urls.append(spec.environment["SCALABLE_NODE_URL"])

        self.migrate(self._release)
        for process_name in self._specs:
            self.restart(process_name, self._release)

    def start_load_reporter(self) -> None:
        (self.directory / "system-token").write_text(token("system"))
        self._specs["reporter"] = reporter_spec(
            urls=self.urls, directory=self.directory, environment=java_environment()
        )
        self.restart("reporter", self._release)

    def start_second_worker(self) -> None:
        self._specs["worker-2"] = worker_spec(environment=self._environment, name=f"{self.name}-worker-2")
        self.restart("worker-2", self._release)

    def migrate(self, code: Path) -> None:
        status, output = run_command("migrate", directory=code, environment=self._environment)
        assert status == 0, output

    def restart(self, process_name: str, code: Path) -> None:
        """Stop a process with SIGTERM, and start it with the code in a directory."""
        if previous := self.running.get(process_name):
            assert previous.returncode is None, previous.log.tail(40)
            previous.stop()

        spec = replace(self._specs[process_name], stop_timeout_seconds=STOP_TIMEOUT_SECONDS)
        self.running[process_name] = self.processes.run(spec if code == ROOT else with_code(spec, code))
        if url := spec.environment.get("SCALABLE_NODE_URL"):
            wait_until(lambda: is_healthy(f"{url}/readyz"), f"{spec.name} to be ready")

    def start_applications(self, *, dead_letter_topic: str | None = None) -> Applications:
        return Applications(
            self.processes,
            name=self.name,
            urls=self.urls,
            topic=TOPIC,
            sdk=self._release,
            directory=self.directory,
            interval_seconds=INTERVAL_SECONDS,
            dead_letter_topic=dead_letter_topic,
        )

    def wait_for_version(self, version: str) -> None:
        """Wait until all processes report the version, which shows whose code they have imported."""
        expected = {(kind, version) for kind in ("node", "worker", "beat", "replicator")}
        with psycopg.connect(self._environment["DATABASE_URL"], autocommit=True) as connection:
            wait_until(
                lambda: set(connection.execute(VERSIONS)) == expected,
                f"all processes of {self.name} to report {version}",
            )

    def admin(self, node: int = 0) -> Admin:
        """Return a client of this code's SDK for one node."""
        return Admin(self.urls[node], TOKEN)

    def _stop(self) -> None:
        self.processes.stop()
        for process in self.processes.processes:
            sys.stdout.write(f"\n{process.log.path.name}:\n{process.log.tail(30)}\n")


@pytest.fixture
def release(tmp_path: Path) -> Path:
    """The code of the last release."""
    directory = check_out_or_skip(COMMIT, tmp_path / "release")
    install_libraries(directory)
    return directory


@pytest.fixture
def installations(sandbox: MigratedSandbox, release: Path) -> Iterator[tuple[Installation, Installation]]:
    with ExitStack() as cleanup:
        east = Installation("east", sandbox, release, cleanup)
        west = Installation("west", sandbox, release, cleanup)
        east.start(node_count=2)
        west.start(node_count=1)
        east.start_second_worker()
        east.start_load_reporter()
        yield east, west


@pytest.fixture
def pulsar(
    pulsar_cluster: PulsarCluster, installations: tuple[Installation, Installation]
) -> Iterator[AttachedPulsar]:
    east, _ = installations
    with pulsar_cluster.admin() as pulsar_admin, httpx.Client(trust_env=False, timeout=60) as browser:
        yield AttachedPulsar(pulsar_cluster, pulsar_admin, browser, urls=east.urls)


@pytest.mark.expected_errors(INTERRUPTED_MICRO_BATCH)
def test_applications_and_an_old_peer_notice_no_upgrade(
    installations: tuple[Installation, Installation],
    pulsar: AttachedPulsar,
    release: Path,
    subtests: pytest.Subtests,
) -> None:
    east, west = installations
    connect(east, west)
    pulsar.attach()
    held_work = HeldWork(east.urls)
    east_applications = east.start_applications(dead_letter_topic=CUSTOM_DEAD_LETTERS)
    west_applications = west.start_applications()
    east_applications.sources.append(west_applications)
    west_applications.sources.append(east_applications)

    def check_traffic() -> None:
        east_applications.wait_for_progress()
        west_applications.wait_for_progress()

    def check_replicated_subscriptions() -> None:
        wait_for_copies(of=east_applications, on=west)
        wait_for_copies(of=west_applications, on=east)

    def check_all(stage: str) -> None:
        check_traffic()
        with subtests.test(f"Pulsar {stage}"):
            pulsar.check()
        with subtests.test(f"held work {stage}"):
            held_work.check()
        with subtests.test(f"problems {stage}"):
            check_problems_are_true(east, pulsar.expected_problems)

    # Everything runs the last release.
    check_all("before the upgrade")
    check_replicated_subscriptions()
    east.wait_for_version(east.released_version)
    split(east, 0)
    pulsar.split(node=0)
    problem_id = wait_for_dead_letter_problem(east, node=0)

    # The steps of docs/how-to/upgrade.md. The old workers change a layout in the new schema.
    east.migrate(ROOT)
    split(east, 1)
    run_smoke_test(east)
    check_all("after migrate")
    for process_name in ("worker", "beat", "replicator", "reporter"):
        east.restart(process_name, ROOT)
    with east.admin() as admin:
        admin.merge(TOPIC, [5, 6])

    # The operator has overlooked the second worker.
    east.restart("node-0", ROOT)
    pulsar.split(node=0)
    split(east, 2)
    split(west, 0)
    check_traffic()

    east.restart("worker-2", ROOT)
    pulsar.split(node=1)
    check_all("with a node of each version")
    pulsar.check_access()
    for node in (0, 1):
        assert wait_for_dead_letter_problem(east, node=node) == problem_id
    check_new_sdk(east, old_node=1)
    run_smoke_test(east)

    east.restart("node-1", ROOT)
    east.wait_for_version(BUILD)
    check_all("after the upgrade")
    check_replicated_subscriptions()

    held_work.run_scheduled_job()
    apply_retention_to_dead_letters(east)
    redrive_all(east, east_applications)
    check_traffic()
    with subtests.test("failover"):
        check_old_peer(east, west)

    # The workers and one node go back. It is the node to which west sends.
    east.migrate(release)
    for process_name in ("worker", "worker-2", "node-0"):
        east.restart(process_name, release)
    split(east, 3)
    check_traffic()

    # The rest goes back too. The old reporter continues from the new one's checkpoint.
    for process_name in ("beat", "replicator", "reporter", "node-1"):
        east.restart(process_name, release)
    east.wait_for_version(east.released_version)
    run_smoke_test(east)
    check_all("after going back")
    pulsar.drain()
    held_work.finish()

    east_applications.stop_producers()
    west_applications.stop_producers()
    redrive_all(east, east_applications)
    east_applications.finish()
    west_applications.finish()

    check_replicated_subscriptions()
    west.wait_for_version(west.released_version)
    check_health(east)
    check_health(west)
    check_problems_are_true(east, pulsar.expected_problems)
    check_problems_are_true(west, set())
    with east.admin() as admin:
        wait_until(
            lambda: not admin.get_diagnosis(kind="service")["problems"], "all services of east to work"
        )


def connect(east: Installation, west: Installation) -> None:
    """Create the topics and the replicated subscriptions, and replicate them."""
    for installation, peer, segment_count in ((east, west, 4), (west, east, 1)):
        with installation.admin() as admin, peer.admin() as peer_admin:
            admin.create_topic(TOPIC, initial_segments=segment_count)
            # The test names segments by their ids, so nothing else may change the layout.
            admin.set_policy(TOPIC, {"enabled": False})
            admin.create_subscription(TOPIC, f"{installation.name}-shared", replicated=True)
            admin.create_subscription(TOPIC, f"{installation.name}-queue", kind="QUEUE", replicated=True)

            peer_admin.grant_on_namespace(NAMESPACE, installation.name, ["replicate"])
            admin.set_peer(peer.name, url=peer.urls[0], token=token(installation.name))

    with east.admin() as admin:
        admin.enable_replication(TOPIC, west.name, both_ways=True)
        admin.create_topic(CUSTOM_DEAD_LETTERS)


def split(installation: Installation, segment_id: int) -> None:
    with installation.admin() as admin:
        admin.split(TOPIC, segment_id)


def run_smoke_test(installation: Installation) -> None:
    connection = ["--url", ",".join(installation.urls), "--token", TOKEN]
    assert run([*connection, "cluster", "smoke-test", "--step-timeout", "480"]) == 0


def wait_for_copies(*, of: Applications, on: Installation) -> None:
    """Wait until a peer's copies of the replicated subscriptions have passed the messages sent so far."""
    sent_before = sum(of.count_sent().values())

    def have_followed(admin: Admin) -> bool:
        sent_since = sum(of.count_sent().values()) - sent_before
        copies = [admin.get_subscription(TOPIC, f"{of.name}-{name}") for name in REPLICATED_SUBSCRIPTIONS]
        return all(copy["msgBacklog"] <= sent_since for copy in copies)

    with on.admin() as admin:
        wait_until(lambda: have_followed(admin), f"{on.name} to get the acknowledgements of {of.name}")


def check_new_sdk(installation: Installation, *, old_node: int) -> None:
    topic = f"{NAMESPACE}/new-sdk"
    with installation.admin(old_node) as admin:
        admin.create_topic(topic)
        applications = Applications(
            installation.processes,
            name="new-sdk",
            urls=[installation.urls[old_node]],
            topic=topic,
            sdk=ROOT,
            directory=installation.directory,
            interval_seconds=INTERVAL_SECONDS,
        )
        applications.wait_for_progress()
        admin.split(topic, 0)

    applications.wait_for_progress()
    applications.stop_producers()
    applications.finish()


def check_health(installation: Installation) -> None:
    for process in installation.running.values():
        assert process.returncode is None, process.log.tail(40)

    with installation.admin() as admin:
        assert admin.get_health()["restarts"] == []
        wait_until(
            lambda: {link["state"] for link in admin.get_replication()["links"]} == {"replicating"},
            f"the links of {installation.name} to be healthy",
        )
        for link in admin.get_replication()["links"]:
            assert link["gaps"] == [], link


# Features whose state both versions use. Add those that a release changes.

TRUE_PROBLEMS = {
    ("spark", ""),  # West has no load reporter, and that of east can take a minute to restart.
    ("runs_out", ""),
    *(("unhandled", topic) for topic in DEAD_LETTER_TOPICS.values()),
}
"""The causes and resources of the problems that the test brings about."""


def wait_for_dead_letter_problem(installation: Installation, *, node: int) -> int | None:
    """Wait until a node shows the dead letters in the default topic as a problem. Return its id."""
    with installation.admin(node) as admin:
        (problem,) = wait_until(
            lambda: [
                problem
                for problem in admin.get_diagnosis(kind="dead_letters")["problems"]
                if problem["resource"] == DEAD_LETTER_TOPICS["failing"]
            ],
            "the problem of the dead letters",
        )
    return problem["id"]


def apply_retention_to_dead_letters(installation: Installation) -> None:
    """Give the dead letters a retention of one second, until that has emptied an ordinary topic."""
    ordinary_topic = f"{NAMESPACE}/expiring"
    with installation.admin() as admin:
        for topic in DEAD_LETTER_TOPICS.values():
            admin.set_retention(topic, 1)

        admin.create_topic(ordinary_topic)
        admin.publish_messages(ordinary_topic, [{"value": "expired"}])
        admin.set_retention(ordinary_topic, 1)
        wait_until(lambda: not admin.browse_messages(ordinary_topic)["messages"], "retention to delete")

        for topic in DEAD_LETTER_TOPICS.values():
            admin.set_retention(topic, RETENTION_SECONDS)


def redrive_all(installation: Installation, applications: Applications) -> None:
    """Redrive until the failing subscriptions have processed all messages that were sent before this call."""
    counts = applications.count_sent()

    def redrive(admin: Admin, subscription: str) -> bool:
        admin.redrive(TOPIC, f"east-{subscription}", dead_letter_topic=DEAD_LETTER_TOPICS[subscription])
        return applications.has_received(subscription, counts)

    with installation.admin() as admin:
        for subscription in FAILING_SUBSCRIPTIONS:
            wait_until(partial(redrive, admin, subscription), f"the dead letters of {subscription}")


def check_problems_are_true(installation: Installation, true_problems: set[tuple[str, str]]) -> None:
    """Check the causes and resources of all problems that any node shows, or has in its history."""
    for node in range(len(installation.urls)):
        with installation.admin(node) as admin:
            problems = [*admin.get_diagnosis()["problems"], *admin.list_ended_problems()]

        expected = TRUE_PROBLEMS | true_problems
        assert [
            problem
            for problem in problems
            if (problem["details"]["cause"], problem["resource"]) not in expected
            and problem["resource"] != ORDERS  # Its subscriptions lag on purpose.
        ] == []


def check_old_peer(east: Installation, west: Installation) -> None:
    for installation, peer in ((east, west), (west, east)):
        with installation.admin() as admin:
            (topic,) = admin.check_failover(TOPIC)["topics"]
            assert (topic["source"], topic["completeUpToMs"] is not None) == (peer.name, True)
            assert admin.get_subscription_replication(TOPIC, f"{peer.name}-shared")["standby"]
