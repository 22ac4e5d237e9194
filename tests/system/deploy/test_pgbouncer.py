"""Nodes, workers and migrations behind PgBouncer in transaction mode."""

import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import psycopg
import pytest
from django.db import connection, transaction

from launch.processes.logs import DATABASE_OUTAGE, PAUSED_CLIENT
from launch.processes.process import ROOT
from scalable.client import Admin, Producer, QueueConsumer, StreamConsumer
from scalable.domain.errors import Unavailable
from scalable.models import Topic
from tests.support.competing_nodes import compete
from tests.support.databases import database_defaults
from tests.support.metrics import read_metric
from tests.support.processes import ProcessFactory
from tests.system.deploy.programs import start_pgbouncer

pytestmark = pytest.mark.slow

TOPIC = "topic://public/default/orders"
WAIT_SECONDS = 60
FORGETFUL = {
    "[pgbouncer]": "[pgbouncer]\nserver_reset_query_always = 1\n"
    "server_reset_query = CLOSE ALL; DEALLOCATE ALL; DISCARD TEMP"
}
"""Discards session state after every transaction, so that relying on it always fails."""
WITHOUT_TLS = {
    "server_tls_sslmode = verify-full\n": "",
    "server_tls_ca_file = /etc/pgbouncer/database-ca.pem\n": "",
}
"""The shared server has no TLS. The tests of the backup guide have one that requires it."""
SET_ISOLATION = 'SET default_transaction_isolation = "read committed"; '
StartPooler = Callable[[Mapping[str, str]], dict[str, Any]]


@pytest.fixture
def start_pooler(processes: ProcessFactory) -> Iterator[StartPooler]:
    """A function that starts PgBouncer with edits to its configuration, and returns settings that use it."""
    database = connection.settings_dict

    def start(edits: Mapping[str, str]) -> dict[str, Any]:
        return start_pgbouncer(processes, Path(directory), database, {**WITHOUT_TLS, **edits})

    with tempfile.TemporaryDirectory() as directory:
        yield start


def manage(environment: Mapping[str, str], *arguments: str) -> subprocess.CompletedProcess[str]:
    argv = (sys.executable, str(ROOT / "manage.py"), *arguments)
    return subprocess.run(
        argv, env={**os.environ, **environment}, capture_output=True, text=True, check=False
    )


@pytest.mark.expected_errors(PAUSED_CLIENT)
def test_messages_flow_across_a_split_and_lock_waits_time_out(
    processes: ProcessFactory, start_pooler: StartPooler
) -> None:
    pooled = start_pooler(FORGETFUL)
    migration = manage(pooled, "migrate")
    assert migration.returncode == 0, migration.stderr
    node = processes.node(**pooled)
    processes.worker(**pooled)
    values = [b"%d" % number for number in range(20)]
    with Admin(node.url, node.admin_token) as admin:
        admin.create_topic(TOPIC)
        admin.grant_on_topic(TOPIC, "shop", ["produce", "consume"])
        token = admin.mint_token("shop")["token"]
        with (
            StreamConsumer(node.url, TOPIC, "stream", token) as stream,
            QueueConsumer(node.url, TOPIC, "queue", token) as queue,
            Producer(node.url, TOPIC, token) as producer,
        ):
            for value in values:
                if value == b"10":
                    admin.split(TOPIC, 0)
                producer.send("key", value)
                message, job = stream.receive(WAIT_SECONDS), queue.receive(WAIT_SECONDS)
                assert message.value == job.value == value
                stream.acknowledge(message)
                queue.acknowledge(job)

        with transaction.atomic():
            Topic.objects.select_for_update().get(name="orders")
            with pytest.raises(Unavailable):
                admin.set_properties(TOPIC, {"blocked": "yes"})
    assert read_metric(node, "scalable_database_wal_bytes_total") > 0


@pytest.mark.nightly
@pytest.mark.expected_errors(DATABASE_OUTAGE, "read-only")
def test_read_only_sessions_of_the_pooler_are_ended(
    processes: ProcessFactory, start_pooler: StartPooler
) -> None:
    """PgBouncer keeps its sessions for an hour, also those of a standby that its address briefly led to."""
    pooled = start_pooler({})
    with ExitStack() as stack:
        for _ in range(3):
            client = stack.enter_context(psycopg.connect(pooled["DATABASE_URL"]))
            # As on a standby, the timeline is that of another server, and no new one can begin.
            client.execute("CREATE TEMPORARY TABLE scalable_timeline (LIKE scalable_timeline)")
            client.execute("SET default_transaction_read_only = on")

    node = processes.node(**pooled)
    with Admin(node.url, node.admin_token) as admin:
        admin.create_topic(TOPIC)


@pytest.mark.nightly
async def test_two_nodes_append_to_the_same_segment(
    processes: ProcessFactory, start_pooler: StartPooler
) -> None:
    pooled = start_pooler({**FORGETFUL, SET_ISOLATION: ""})  # As in the file of version 0.4.
    await compete([processes.node(**pooled) for _ in range(2)])


@pytest.mark.nightly
def test_long_statement_is_not_mistaken_for_silence(start_pooler: StartPooler) -> None:
    script = "from django.db import connection; connection.cursor().execute('SELECT pg_sleep(4.5)')"
    result = manage({**start_pooler({}), "SCALABLE_DATABASE_SILENCE_SECONDS": "1.5"}, "shell", "-c", script)
    assert result.returncode == 0, result.stderr


@pytest.mark.nightly
def test_unusable_settings_are_refused_with_a_remedy_that_works(start_pooler: StartPooler) -> None:
    defaults = {
        "default_transaction_isolation": "serializable",
        "statement_timeout": "30s",
        "transaction_timeout": "30s",
        "DateStyle": "German",
    }
    edits = {SET_ISOLATION: "", "; SET idle_in_transaction_session_timeout = 10000": ""}
    with database_defaults(defaults):
        refusal = manage(start_pooler(edits), "migrate")
        line = refusal.stderr.strip()
        assert refusal.returncode != 0
        assert "\n" not in line, line
        assert "idle_in_transaction_session_timeout = 0 instead of 10000" in line
        assert all(f"{name} = " in line for name in defaults)

        # Confine the remedy to this database, because other tests share the role.
        remedy = " ".join(re.findall("ALTER ROLE [^;]+;", line))
        with connection.cursor() as cursor:
            cursor.execute(
                remedy.replace("ROLE CURRENT_USER", f"DATABASE {connection.settings_dict['NAME']}")
            )
        migration = manage(start_pooler(edits), "migrate", "--check")
        assert migration.returncode == 0, migration.stderr
