"""Run the outbox's relays as processes, and disturb them while an application writes."""

import os
import signal
import subprocess
import sys
from collections import defaultdict

import psycopg
import pytest

from launch.processes.process import ProcessSpec
from scalable.client import TEXT, Admin, StreamConsumer
from tests.support.paths import ROOT
from tests.support.processes import ProcessFactory
from tests.support.waiting import TIMEOUT_SECONDS, wait_until

APPLICATION = (sys.executable, "-m", "tests.support.outbox_app")


@pytest.mark.slow
@pytest.mark.expected_errors("unconfirmed messages")  # A relay closes its producer after a takeover.
def test_each_committed_message_arrives_once_and_in_order(
    empty_database_url: str, processes: ProcessFactory
) -> None:
    node = processes.node()
    processes.worker()
    variables = {
        "APP_DATABASE_URL": empty_database_url,
        "SCALABLE_URL": node.url,
        "SCALABLE_TOKEN": node.admin_token,
    }
    environment = {**os.environ, **variables}
    relay = ProcessSpec(
        name="relay", argv=(*APPLICATION, "outbox_relay", "--lease-seconds=2"), environment=variables
    )
    for command in (["migrate"], ["makemigrations", "--check"]):
        subprocess.run([*APPLICATION, *command], cwd=ROOT, env=environment, check=True)

    def number(query: str) -> int:
        return int(database.execute(query).fetchall()[0][0] or 0)

    def wait_for_progress() -> None:
        last = number("SELECT last_value FROM scalable_outbox_message_id_seq") + 10
        wait_until(lambda: number("SELECT last_value FROM scalable_outbox_message_id_seq") > last, "writes")
        wait_until(lambda: not number(f"SELECT count(*) FROM scalable_outbox_message WHERE id <= {last}"))

    def freeze_in_a_turn() -> bool:
        """Suspend the first relay. Keep it suspended if it has the lease."""
        relays[0].send_signal(signal.SIGSTOP)
        if number("SELECT count(lease) FROM scalable_outbox_topic"):
            return True
        relays[0].send_signal(signal.SIGCONT)
        return False

    with (
        psycopg.connect(empty_database_url, autocommit=True) as database,
        Admin(node.url, node.admin_token) as admin,
    ):
        database.execute("CREATE TABLE counter (key text PRIMARY KEY, n integer)")
        admin.create_topic("orders")
        admin.create_subscription("orders", "check")
        relays = [processes.run(relay)]
        with subprocess.Popen(
            [*APPLICATION, "write"], cwd=ROOT, env=environment, stdin=subprocess.PIPE
        ) as app:
            for _ in range(3):
                wait_for_progress()
                wait_until(freeze_in_a_turn, "a turn")
                relays[0].kill_group()
                relays[0] = processes.run(relay)
            wait_for_progress()
            wait_until(freeze_in_a_turn, "a turn")
            relays.append(processes.run(relay))
            wait_for_progress()
            relays[0].send_signal(signal.SIGCONT)
            admin.split("orders", 0)
            wait_for_progress()
            database.execute(
                "SELECT pg_terminate_backend(pid) FROM pg_stat_activity"
                " WHERE datname = current_database() AND application_name = 'outbox_relay'"
            )
            node.process.kill_group()
            node.process.wait(TIMEOUT_SECONDS)
            processes.run(node.process.spec)
            wait_for_progress()
        assert app.returncode == 0
        wait_until(lambda: not number("SELECT count(*) FROM scalable_outbox_message"), "an empty outbox")
        for each in relays:
            each.send_signal(signal.SIGTERM)
        assert [each.wait(TIMEOUT_SECONDS) for each in relays] == [0, 0]

        expected = {key: [*range(1, n + 1), 0] for key, n in database.execute("SELECT * FROM counter")}
        # A duplicate of a key's last message would precede this marker.
        admin.publish_messages("orders", [{"key": key, "value": "0"} for key in expected])

    received: dict[str | None, list[int]] = defaultdict(list)
    with StreamConsumer(node.url, "orders", "check", node.admin_token, serializer=TEXT) as consumer:
        for _ in range(sum(map(len, expected.values()))):
            message = consumer.receive(TIMEOUT_SECONDS)
            received[message.key].append(int(message.value))
            consumer.acknowledge(message)
    assert received == expected
