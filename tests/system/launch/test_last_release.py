"""An upgrade from the last release's real code, under traffic from its SDK, beside a peer that keeps it.

East is upgraded, and west is not. Both run applications, and replicate one topic to each other.
"""

import json
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from uuid import uuid4

import psycopg
import pytest

from launch.embedded import embedded_valkey, valkey_url
from launch.ports import free_port
from launch.processes.process import ROOT, LaunchError, ManagedProcess
from launch.services import beat_spec, is_healthy, replicator_spec, web_spec, worker_spec
from scalable.client import Admin, ScalableError, StreamConsumer, UpgradeIncomplete
from scalable.metadata.versions import BUILD, LAST_RELEASE
from tests.support.client.steady_traffic import SUBSCRIPTIONS, list_keys
from tests.support.databases import MigratedSandbox
from tests.support.upgrades import STOP_TIMEOUT_SECONDS, Applications, run_command, with_code
from tests.support.waiting import wait_until
from tools.bench.last_release import COMMIT, check_out
from tools.sandbox import ProcessFactory, token
from webui import vendor

pytestmark = [pytest.mark.nightly, pytest.mark.slow, pytest.mark.fresh_servers, pytest.mark.timeout(900)]

NAMESPACE = "public/default"
TOPIC = f"{NAMESPACE}/orders"
REDRIVEN_TOPIC = f"{NAMESPACE}/jobs"
TOKEN = token("admin")
INTERVAL_SECONDS = 0.5
REPLICATED_SUBSCRIPTIONS = ("shared", "queue")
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
            "SCALABLE_RETENTION_SECONDS": "86400",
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

    def start_applications(self) -> Applications:
        return Applications(
            self.processes,
            name=self.name,
            urls=self.urls,
            topic=TOPIC,
            sdk=self._release,
            directory=self.directory,
            interval_seconds=INTERVAL_SECONDS,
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
    directory = tmp_path / "release"
    try:
        check_out(COMMIT, directory)
    except LaunchError:
        pytest.skip(f"This clone lacks commit {COMMIT}, the last release. Run `git fetch --unshallow`.")

    # The console's third-party files are not committed. The release downloads only those that differ.
    shutil.copytree(vendor.DIRECTORY, directory / vendor.DIRECTORY.relative_to(ROOT))
    subprocess.run([sys.executable, "-m", "webui.vendor"], cwd=directory, check=True)
    return directory


@pytest.fixture
def installations(sandbox: MigratedSandbox, release: Path) -> Iterator[tuple[Installation, Installation]]:
    with ExitStack() as cleanup:
        east = Installation("east", sandbox, release, cleanup)
        west = Installation("west", sandbox, release, cleanup)
        east.start(node_count=2)
        west.start(node_count=1)
        yield east, west


def test_applications_and_an_old_peer_notice_no_upgrade(
    installations: tuple[Installation, Installation], release: Path
) -> None:
    east, west = installations
    connect(east, west)
    east_applications = east.start_applications()
    west_applications = west.start_applications()
    east_applications.sources.append(west_applications)
    west_applications.sources.append(east_applications)

    def check_traffic() -> None:
        east_applications.wait_for_progress()
        west_applications.wait_for_progress()

    def check_replicated_subscriptions() -> None:
        wait_for_copies(of=east_applications, on=west)
        wait_for_copies(of=west_applications, on=east)

    # Everything runs the last release.
    check_traffic()
    check_replicated_subscriptions()
    east.wait_for_version(east.released_version)
    split(east, 0)

    # The steps of docs/how-to/upgrade.md. The old worker and the new one both get to change the layout.
    east.migrate(ROOT)
    split(east, 1)
    check_traffic()
    for process_name in ("worker", "beat", "replicator"):
        east.restart(process_name, ROOT)
    with east.admin() as admin:
        admin.merge(TOPIC, [5, 6])
    check_traffic()

    east.restart("node-0", ROOT)
    split(east, 2)
    split(west, 0)
    check_traffic()
    check_new_features_are_refused(east, new_node=0, old_node=1)
    check_new_sdk(east, old_node=1)

    east.restart("node-1", ROOT)
    east.wait_for_version(BUILD)
    check_traffic()
    check_replicated_subscriptions()

    check_pause(east, east_applications)
    check_traffic()
    check_new_features_work(east, west)

    # One node goes back. It is the one to which west sends.
    east.migrate(release)
    east.restart("node-0", release)
    split(east, 3)
    check_traffic()
    check_new_features_are_refused(east, new_node=1, old_node=0)

    east_applications.stop_producers()
    west_applications.stop_producers()
    east_applications.finish()
    west_applications.finish()

    check_replicated_subscriptions()
    west.wait_for_version(west.released_version)
    check_health(east)
    check_health(west)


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

        admin.create_topic(REDRIVEN_TOPIC)
        admin.create_subscription(REDRIVEN_TOPIC, "runners", kind="QUEUE")
        admin.create_dead_letter_topic(REDRIVEN_TOPIC, "runners")
        admin.publish_messages(f"{REDRIVEN_TOPIC}-runners-DLQ", [{"key": "failed", "value": "job"}])
        admin.enable_replication(REDRIVEN_TOPIC, west.name)


def split(installation: Installation, segment_id: int) -> None:
    with installation.admin() as admin:
        admin.split(TOPIC, segment_id)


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


# The features that the last release lacks. Replace these checks after each release.


def pause(admin: Admin) -> None:
    admin.pause_subscription(REDRIVEN_TOPIC, "runners")
    admin.resume_subscription(REDRIVEN_TOPIC, "runners")


def silence(admin: Admin) -> None:
    admin.create_silences(TOPIC, kind="lag", seconds=3600, note="Upgrade")


def scale_on_one_date(admin: Admin) -> None:
    starts_at = datetime.now(UTC) + timedelta(days=7)
    window = {"startsAt": f"{starts_at:%Y-%m-%dT%H:%M}", "durationSeconds": 3600, "minSegments": 2}
    admin.set_policy(REDRIVEN_TOPIC, {"oneTimeSchedules": [window]})
    # The guide says to remove such windows before going back.
    admin.remove_policy(REDRIVEN_TOPIC)


def redrive_to_one_subscription(admin: Admin) -> None:
    admin.redrive(REDRIVEN_TOPIC, "runners")


NEW_FEATURES: dict[Callable[[Admin], None], str] = {
    pause: "unknown_path",
    silence: "unknown_path",
    scale_on_one_date: "unknown_field",
    redrive_to_one_subscription: "upgrade_incomplete",
}
"""Each feature, and the code of the error when the request reaches an old node."""


def check_new_features_are_refused(installation: Installation, *, new_node: int, old_node: int) -> None:
    old_process = f"{installation.urls[old_node]} ({installation.released_version})"

    with installation.admin(new_node) as new_admin, installation.admin(old_node) as old_admin:
        for use_feature, old_code in NEW_FEATURES.items():
            with pytest.raises(UpgradeIncomplete) as refusal:
                use_feature(new_admin)
            assert old_process in str(refusal.value)

            with pytest.raises(ScalableError) as old_refusal:
                use_feature(old_admin)
            assert old_refusal.value.code == old_code

        # The old node reads the problems that the new worker has stored.
        assert old_admin.get_diagnosis()["checkedAtMs"] is not None


def check_new_features_work(east: Installation, west: Installation) -> None:
    with east.admin() as admin:
        for use_feature in NEW_FEATURES:
            use_feature(admin)

        application_names = {application["name"] for application in admin.list_applications()["applications"]}
        assert application_names >= {f"east-{subscription}" for subscription in SUBSCRIPTIONS}

        wait_until(lambda: not admin.get_diagnosis()["stale"], "a diagnosis")
        assert admin.get_diagnosis(topic=TOPIC, kind="replication")["problems"] == []

        # The old peer does not say up to which time it has sent everything.
        failover = admin.check_failover(TOPIC)
        assert [(topic["source"], topic["status"]) for topic in failover["topics"]] == [("west", "unknown")]
        assert admin.get_subscription_replication(TOPIC, "west-shared")["standby"] is None

    # The old peer cannot keep a redriven message for one subscription, so it delivers the message to all.
    with StreamConsumer(west.urls, REDRIVEN_TOPIC, "other", TOKEN) as consumer:
        assert consumer.receive(timeout_seconds=60).key == "failed"


def check_pause(east: Installation, applications: Applications) -> None:
    """Pause the old SDK's consumers, and restart their nodes. One subscription goes on, for comparison."""
    paused_subscriptions = ("shared", "worker", "queue")
    with east.admin() as admin:
        for subscription in paused_subscriptions:
            admin.pause_subscription(TOPIC, f"east-{subscription}")
    sent_counts = applications.count_sent()

    for process_name in ("node-0", "node-1"):
        east.restart(process_name, ROOT)
        applications.wait_for_progress(["single"], messages=5)

    for subscription in paused_subscriptions:
        for key in list_keys("east"):
            # One more message may have been stored, but not yet confirmed.
            assert max(applications.received[subscription][key]) <= sent_counts[key], subscription

    with east.admin() as admin:
        for subscription in paused_subscriptions:
            admin.resume_subscription(TOPIC, f"east-{subscription}")
