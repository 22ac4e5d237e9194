"""A large migration through the CLI, with a real node, real workers and segment storage on Pulsar."""

import json
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from django.db import connection, transaction

from launch.processes.process import ManagedProcess
from scalable.cli.root import run
from scalable.client import Admin, Producer, StreamConsumer
from scalable.domain.migration import Position, parse_source
from scalable.metadata import migration
from scalable.pulsar.source import Partition
from scalable.services.topics.namespaces import create_namespace
from tests.support.migration import TARGET, Source, advance, expire_leases
from tests.support.processes import ProcessFactory
from tests.support.pulsar import PulsarCluster, run_java
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

MESSAGES = 100_000
PULSAR_ADMIN = Path("org.apache.pulsar.admin.cli.PulsarAdminTool")
WAITERS = "SELECT 1 FROM pg_locks WHERE NOT granted AND pg_backend_pid() = ANY(pg_blocking_pids(pid))"


def has_payloads_in_pulsar() -> bool:
    with connection.cursor() as cursor:
        return bool(
            cursor.execute("SELECT 1 FROM segment_batch WHERE ledger_id IS NOT NULL LIMIT 1").fetchone()
        )


def kill_before_commit(start_worker: Callable[[], ManagedProcess], index: int, partition: Partition) -> None:
    """Kill a worker that has appended the first page of a partition. A conflicting row holds it there."""
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("SET LOCAL idle_in_transaction_session_timeout = 0")
        first = Position(min(partition.ledgers), 0)
        migration.insert_page(
            migration.read(TARGET).incarnation, index, first=first, first_offset=0, message_counts=[]
        )
        worker = start_worker()
        wait_until(lambda: bool(cursor.execute(WAITERS).fetchone()), what="the worker's append")
        worker.kill_group()
        assert worker.wait(60) is not None
        transaction.set_rollback(True)
    expire_leases()


@pytest.mark.nightly
def test_migration_killed_twice_delivers_each_message_once_in_key_order(
    source: Source,
    pulsar_cluster: PulsarCluster,
    pulsar_namespace: str,
    processes: ProcessFactory,
    capsys: pytest.CaptureFixture[str],
) -> None:
    environment = {
        **pulsar_cluster.environment,
        "SCALABLE_PULSAR_NAMESPACE": f"{pulsar_namespace}-segments",
        "SCALABLE_PULSAR_INLINE_BYTES": "0",
    }
    start_worker = partial(processes.worker, concurrency=2, **environment)
    node = processes.node(**environment)
    url, token = node.url, node.admin_token

    def command(*arguments: str) -> Any:
        capsys.readouterr()
        status = run(["--url", url, "--token", token, "-o", "json", "migrations", *arguments])
        output = capsys.readouterr()
        assert status == 0, output.err
        return json.loads(output.out)

    source.request("PUT", "/partitions", 4)
    source.request("PUT", "/subscription/billing", {"ledgerId": -1, "entryId": -1})
    source.send(range(MESSAGES - 1_000), batch_size=300)
    with Admin(url, token) as admin:
        admin.apply_changes([{"target": "public/default", "setting": "storageBackend", "new": "pulsar"}])
    assert command("start", "orders", "--source", source.name, "--dry-run")["partitions"] == 4
    command("start", "orders", "--source", source.name, "--segments", "3", "--no-wait")
    processes.beat()

    copied = [0]
    # Workers start with the largest partition, so each commits some pages before it is killed.
    for index, partition in sorted(
        enumerate(source.partitions()), key=lambda each: -each[1].count_after(None)
    )[2:]:
        kill_before_commit(start_worker, index, partition)
        copied.append(command("list")[0]["copiedMessages"])
    assert copied[0] < copied[1] < copied[2] < MESSAGES - 1_000

    start_worker()
    source.send(range(MESSAGES - 1_000, MESSAGES))
    assert command("watch", "orders")["state"] == "READY"
    sent = MESSAGES
    while not has_payloads_in_pulsar():  # Batches stay inline until the worker has opened their Pulsar topic.
        source.send(range(sent, sent + 100))
        sent += 100
    choices = "--subscription-type", "billing=stream", "--accept", "repeats", "--accept", "retention"
    assert command("cut-over", "orders", "--yes", *choices)["state"] == "COMPLETED"
    assert source.terminated() == [True] * 4

    total = sent + 100
    with Producer(url, "orders", token) as producer:
        for number in range(sent, total):
            producer.submit(f"key-{number % 100}", b"%d" % number)
    received: dict[str | None, list[int]] = defaultdict(list)
    with StreamConsumer(url, "orders", "billing", token) as consumer:
        while sum(map(len, received.values())) < total:
            messages = consumer.receive_batch(5_000, 60)
            assert messages
            for message in messages:
                received[message.key].append(int(message.value or b""))
            consumer.acknowledge_batch(messages)
    assert received == {f"key-{key}": list(range(key, total, 100)) for key in range(100)}


@pytest.mark.nightly
def test_pulsar_admin_starts_the_copy_but_never_cuts_over(
    source: Source, pulsar_cluster: PulsarCluster, processes: ProcessFactory, tmp_path: Path
) -> None:
    node, name = processes.node(**pulsar_cluster.environment), parse_source(source.name)
    create_namespace(tenant=name.tenant, namespace=name.namespace)
    source.send(range(3))
    config = tmp_path / "client.conf"
    config.write_text(
        f"webServiceUrl={node.url}\n"
        "authPlugin=org.apache.pulsar.client.impl.auth.AuthenticationToken\n"
        f"authParams=token:{node.admin_token}\n"
    )
    run_java(PULSAR_ADMIN, str(config), "scalable-topics", "migrate", "--force", source.name)
    assert advance(name).details.partitions[0].copied_messages == 3
    assert source.terminated() == [False]
