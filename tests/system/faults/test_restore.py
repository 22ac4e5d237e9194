"""Run the commands of the backup guide as the documented role, while clients stay open.

The server resembles a managed service. It requires TLS, its administrator is no superuser, it refuses
`pg_stat_wal`, and its default isolation level is SERIALIZABLE.

The tests block their event loop on purpose. The asyncio clients therefore reconnect only after the topic has
grown past their old positions.
"""

import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import AsyncExitStack, ExitStack, closing, suppress
from pathlib import Path
from typing import Any
from uuid import uuid4

import psycopg
import pytest

from launch.embedded import embedded_postgres, remove_postgres
from launch.processes.logs import DATABASE_OUTAGE
from scalable.client import (
    Admin,
    AsyncCheckpointConsumer,
    AsyncMultiTopicStreamConsumer,
    AsyncNamespaceWatch,
    AsyncProducer,
    AsyncQueueConsumer,
    AsyncStreamConsumer,
    AsyncTopologyWatch,
    DatabaseRolledBack,
    Producer,
    ServiceAddress,
    StreamConsumer,
)
from scalable.settings import _database
from scalable.utils.servers import ServerUnusable, check_database
from tests.support.certificates import LOCAL, Authority
from tests.support.processes import LiveNode, ProcessFactory, Sandbox
from tests.system.deploy.programs import start_pgbouncer
from tests.system.docs.pages import read_block

pytestmark = [pytest.mark.slow, pytest.mark.expected_errors(DATABASE_OUTAGE)]

GUIDE = "backup-and-restore"
WAIT_SECONDS = 60


def migrate(environment: dict[str, str]) -> None:
    subprocess.run([sys.executable, "-m", "django", "migrate"], env=os.environ | environment, check=True)


class Database:
    def __init__(self, sandbox: Sandbox, directory: Path) -> None:
        self._sandbox = sandbox
        service = embedded_postgres(directory=directory)
        self._spec = service.spec
        self._data = Path(self._spec.argv[2])
        self._backup = self._data.with_name("backup") / "latest"
        server = "postgresql://topics:password@" + service.url.partition("@")[2].removesuffix("/postgres")
        self.authority = Authority(directory, "database-ca")
        self.ca_file = self._data.with_name("root.crt")
        query = f"sslmode=verify-full&sslrootcert={self.ca_file}"
        self.url = f"{server}/topics?{query}"
        self._environment = {
            "PATH": f"{Path(self._spec.argv[0]).parent}:{os.defpath}",
            "DATABASE_URL": self.url,
            "RESTORED_URL": f"{server}/topics_restored?{query}",
            "MAINTENANCE_URL": f"{server}/postgres?{query}",
            "REPLICA_ADMIN_URL": service.url,
            "BACKUP": str(self._backup),
        }
        self._configure()
        self.process = sandbox.run(self._spec)
        self.administer(
            "CREATE ROLE administrator CREATEDB CREATEROLE;"
            "SET SESSION AUTHORIZATION administrator;\n"
            + read_block("Choose the database", "sql", "deployment")
        )
        # The role could not create this extension, so a dump must leave it out.
        self.administer(
            "\\connect topics\nCREATE EXTENSION pg_freespacemap; REVOKE ALL ON pg_stat_wal FROM PUBLIC;"
        )
        self._backup.parent.mkdir()
        shutil.chown(self._backup.parent, self._data.stat().st_uid)

    def _configure(self) -> None:
        issued = self.authority.issue("database", *LOCAL)
        copies = {
            self.authority.file: self.ca_file,
            issued.cert: self._data / "server.crt",
            issued.key: self._data / "server.key",
        }
        for source, target in copies.items():
            shutil.copy(source, target)
            shutil.chown(target, self._data.stat().st_uid)

        with (self._data / "postgresql.conf").open("a") as file:
            file.write("ssl = on\ndefault_transaction_isolation = serializable\n")
        rules = self._data / "pg_hba.conf"
        rules.write_text(f"hostnossl all topics all reject\n{rules.read_text()}")

    def restart(self) -> None:
        self.process.stop()
        self.process = self._sandbox.run(self._spec)

    def back_up(self, method: str) -> None:
        self.run('rm -rf "$BACKUP"')
        if method != "dump":
            self.administer(read_block("Take a file-level backup", "sql", GUIDE))
        self.follow_guide("Take a dump" if method == "dump" else "Take a file-level backup")

    def restore(self, method: str) -> None:
        if method == "dump":
            for step in ("Restore and check a copy", "Switch to the copy", "Delete the old database"):
                self.follow_guide(step)
            return
        self.process.stop()
        shutil.rmtree(self._data)
        if method == "replica":
            self.run('touch "$BACKUP/standby.signal"')
        self._backup.rename(self._data)
        self.process = self._sandbox.run(self._spec)
        if method == "replica":
            self._promote()

    def _promote(self) -> None:
        """Promote the standby during a transaction, which must report an outage that callers retry."""
        with closing(psycopg.connect(self.url)) as connection:
            # The snapshot hides the new timeline, in case the node starts it first.
            connection.isolation_level = psycopg.IsolationLevel.REPEATABLE_READ
            assert connection.execute("SELECT pg_is_in_recovery()").fetchone() == (True,)
            self.follow_guide("Fail over to a replica")
            with pytest.raises(psycopg.OperationalError):
                connection.execute("SELECT scalable_current_timeline()")

    def follow_guide(self, heading: str) -> None:
        self.run(read_block(heading, "sh", GUIDE))

    def administer(self, statements: str) -> None:
        self.run(f"psql --set=ON_ERROR_STOP=1 $REPLICA_ADMIN_URL <<'SQL'\n{statements}\nSQL")

    def run(self, script: str, **variables: str) -> None:
        result = subprocess.run(
            ["/bin/sh", "-ec", script],
            env=self._environment | variables,
            cwd="/",
            user=self._spec.user,
            group=self._spec.group,
            capture_output=True,
            check=False,
        )
        assert result.returncode == 0, result.stderr


@pytest.fixture(scope="module")
def database(sandbox: Sandbox) -> Iterator[Database]:
    directory = sandbox.directory / "restore"
    server = Database(sandbox, directory)
    yield server
    server.process.stop()
    remove_postgres(directory=directory)


@pytest.fixture(scope="module")
def node(sandbox: Sandbox, database: Database) -> Iterator[LiveNode]:
    environment = {**sandbox.environment(), "DATABASE_URL": database.url}
    migrate(environment)
    sandbox.clear_redis()
    processes = ProcessFactory(sandbox, environment)
    processes.worker()
    yield processes.node()
    processes.stop()


class Application:
    """One client of each type, on a topic in its own namespace."""

    def __init__(self, node: LiveNode, stack: AsyncExitStack) -> None:
        self.url, self.token = url, token = node.url, node.admin_token
        self._stack = stack
        namespace = f"public/{uuid4().hex}"
        self.topic = topic = f"topic://{namespace}/orders"
        self.admin = stack.enter_context(Admin(url, token, retry_timeout_seconds=WAIT_SECONDS))
        self.admin.create_namespace(namespace)
        self.admin.create_topic(topic)
        self.admin.set_policy(topic, {"enabled": False})
        self.producer = AsyncProducer(url, topic, token)
        self.watch = AsyncTopologyWatch(ServiceAddress(url, token), topic)
        self.topics = AsyncNamespaceWatch(ServiceAddress(url, token), namespace)
        self.reader = AsyncCheckpointConsumer(url, topic, token, group="checkpoint")
        self.consumers: list[Any] = [
            AsyncStreamConsumer(url, topic, "stream", token, name="only"),
            AsyncStreamConsumer(url, topic, "exclusive", token, exclusive=True),
            AsyncQueueConsumer(url, topic, "queue", token),
            AsyncMultiTopicStreamConsumer(url, namespace, "multi-topic", token),
            self.reader,
        ]

    async def start(self) -> None:
        for client in (self.producer, self.watch, self.topics, *self.consumers):
            await client.start()
            self._stack.push_async_callback(close, client)

    async def exchange(self, value: bytes) -> None:
        await self.producer.send("key", value)
        await self.expect(value)

    async def expect(self, value: bytes) -> None:
        for consumer in self.consumers:
            message = await consumer.receive(WAIT_SECONDS)
            assert message.value == value
            if consumer is not self.reader:
                consumer.acknowledge(message)
                await consumer.flush()

    def send_from_new_producer(self, *values: bytes) -> None:
        with Producer(self.url, self.topic, self.token) as producer:
            for value in values:
                producer.send("key", value)


async def close(client: Any) -> None:
    with suppress(DatabaseRolledBack):
        await client.close()


@pytest.mark.parametrize(("method", "restart_node"), [("dump", False), ("files", True), ("replica", False)])
async def test_clients_report_a_rollback(
    database: Database, node: LiveNode, method: str, restart_node: bool
) -> None:
    async with AsyncExitStack() as stack:
        app = Application(node, stack)
        await app.start()
        await app.exchange(b"kept")
        kept = app.reader.checkpoint()
        database.back_up(method)
        await app.exchange(b"lost")
        lost = app.reader.checkpoint()
        app.admin.split(app.topic, 0)
        await app.watch.wait_for_epoch(0, WAIT_SECONDS)

        if restart_node:
            node.process.stop()
        database.restore(method)
        if restart_node:
            node.process.start()
        app.send_from_new_producer(b"new 1", b"new 2")
        app.admin.split(app.topic, 0)
        app.admin.split(app.topic, 1)

        with pytest.raises(DatabaseRolledBack):
            await app.producer.send("key", b"rejected")
        (event,) = app.admin.list_audit_events(action="topic.loss", target=app.topic)
        assert event["after"] == {"ranges": [{"segmentId": 0, "firstOffset": 1, "lastOffset": 1}]}
        with pytest.raises(DatabaseRolledBack):
            await app.watch.wait_for(lambda _: False, WAIT_SECONDS)
        for consumer in app.consumers:
            with pytest.raises(DatabaseRolledBack):
                await consumer.receive(WAIT_SECONDS)
        with pytest.raises(DatabaseRolledBack):
            await AsyncCheckpointConsumer(
                app.url, app.topic, app.token, group="new", initial_position=lost
            ).start()
        with pytest.raises(DatabaseRolledBack):
            app.admin.seek(app.topic, "stream", lost)

        async with AsyncCheckpointConsumer(
            app.url, app.topic, app.token, group="new", initial_position=kept
        ) as reader:
            assert (await reader.receive(WAIT_SECONDS)).value == b"new 1"
        with StreamConsumer(app.url, app.topic, "stream", app.token, name="only") as replacement:
            assert [replacement.receive(WAIT_SECONDS).value for _ in range(2)] == [b"new 1", b"new 2"]
        app.admin.create_topic(f"{app.topic}-2")
        await app.topics.wait_for(lambda names: len(names) == 2, WAIT_SECONDS)


@pytest.mark.nightly
async def test_failed_restore_keeps_the_database_in_service(database: Database, node: LiveNode) -> None:
    async with AsyncExitStack() as stack:
        app = Application(node, stack)
        await app.start()
        database.back_up("dump")
        await app.exchange(b"after the dump")
        database.run('truncate --size=-2000 "$BACKUP"')
        with pytest.raises(AssertionError, match="pg_restore: error"):
            database.restore("dump")
        database.run('dropdb --maintenance-db="$MAINTENANCE_URL" topics_restored')
        with pytest.raises(AssertionError, match='"topics_restored" does not exist'):
            database.follow_guide("Switch to the copy")
        await app.exchange(b"still served")


def test_database_that_cannot_be_verified_is_refused_at_once(database: Database, tmp_path: Path) -> None:
    other_ca = database.url.replace(str(database.ca_file), str(Authority(tmp_path, "other").file))
    other_name = f"{database.url}&host=other.example&hostaddr=127.0.0.1"
    for url, reason in ((other_ca, "certificate verify failed"), (other_name, "does not match host name")):
        with pytest.raises(ServerUnusable, match=reason) as caught:
            check_database(_database(url, pool_size=0))
        assert caught.value.is_permanent


@pytest.mark.nightly
@pytest.mark.usefixtures("node")
def test_pgbouncer_reaches_the_database(database: Database, sandbox: Sandbox) -> None:
    processes = ProcessFactory(sandbox, {})
    with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        stack.callback(processes.stop)
        edits = {"/etc/pgbouncer/database-ca.pem": shutil.copy(database.ca_file, directory)}
        pooled = start_pgbouncer(processes, Path(directory), _database(database.url, pool_size=0), edits)
        migrate({**sandbox.environment(), **pooled})


@pytest.mark.nightly
def test_new_installation_needs_utf8(
    sandbox: Sandbox, database: Database, capfd: pytest.CaptureFixture[str]
) -> None:
    database.administer(
        "CREATE DATABASE latin OWNER topics TEMPLATE template0"
        " ENCODING 'LATIN1' LOCALE_PROVIDER libc LOCALE 'C';"
    )
    with pytest.raises(subprocess.CalledProcessError):
        migrate({**sandbox.environment(), "DATABASE_URL": database.url.replace("/topics?", "/latin?")})
    assert "The database has the encoding LATIN1" in capfd.readouterr().err


@pytest.mark.nightly
def test_schema_is_restored_beside_the_old_one(sandbox: Sandbox, database: Database) -> None:
    database.administer(
        "CREATE DATABASE shop; GRANT CREATE ON DATABASE shop TO topics;\n\\connect shop\n"
        "CREATE EXTENSION btree_gist; CREATE EXTENSION pg_trgm; CREATE SCHEMA AUTHORIZATION topics;"
    )
    url = database.url.replace("/topics?", "/shop?options=-c%20search_path%3Dtopics&")
    migrate({**sandbox.environment(), "DATABASE_URL": url})
    database.run(
        read_block("Take a dump", "sh", GUIDE).replace("--file", "--schema=topics --file"), DATABASE_URL=url
    )
    database.run(read_block("Restore a schema", "sh", GUIDE), DATABASE_URL=url)
    with psycopg.connect(url) as connection:
        assert connection.execute(
            "TABLE topics.scalable_tenant INTERSECT TABLE topics_replaced.scalable_tenant"
        ).rowcount


@pytest.mark.nightly
async def test_clients_continue_after_ordinary_restarts(database: Database, node: LiveNode) -> None:
    async with AsyncExitStack() as stack:
        app = Application(node, stack)
        await app.start()
        await app.exchange(b"parent")
        app.admin.split(app.topic, 0)
        await app.exchange(b"child")
        checkpoint = app.reader.checkpoint()
        for value in (b"first restart", b"second restart"):
            database.restart()
            await app.exchange(value)
        assert app.reader.checkpoint().timeline > checkpoint.timeline
        app.admin.verify_checkpoint(app.topic, checkpoint)
        app.admin.split(app.topic, 1)
        await app.watch.wait_for_epoch(1, WAIT_SECONDS)


@pytest.mark.nightly
async def test_consumers_repeat_lost_acknowledgements(database: Database, node: LiveNode) -> None:
    async with AsyncExitStack() as stack:
        app = Application(node, stack)
        app.consumers = app.consumers[:2]
        await app.start()
        await app.producer.send("key", b"parent")
        database.back_up("dump")
        await app.expect(b"parent")
        database.restore("dump")
        app.send_from_new_producer()
        app.admin.split(app.topic, 0)
        await app.exchange(b"child")
