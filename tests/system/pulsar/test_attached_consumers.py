"""Healthy consumers of Apache's V5 client are never said to lack a cursor, whatever the layout does."""

import subprocess
from pathlib import Path

import pytest

from scalable.metadata import attached
from scalable.services.attached.clusters import attach_cluster
from tests.support.attached import poll
from tests.support.native_topics import PulsarTopic
from tests.support.pulsar import PulsarCluster, java_command

pytestmark = [pytest.mark.nightly, pytest.mark.pulsar, pytest.mark.django_db(transaction=True)]

SUBSCRIPTIONS = {"stream", "hung-stream", "stopped-stream", "queue", "stopped-queue", "group"}
CHANGES = ("split/0", "split/1", "merge/3/4", "rebucket/2?bucketCount=3", "merge/5/6")
POLLS_PER_CHANGE = 10


def test_healthy_consumers_lack_no_cursor(pulsar_cluster: PulsarCluster, pulsar_namespace: str) -> None:
    attach_cluster(name="prod", admin_url=pulsar_cluster.admin_url, namespaces=[pulsar_namespace])
    with pulsar_cluster.admin() as admin:
        topic = PulsarTopic(pulsar_cluster, admin, f"{pulsar_namespace}/orders")
        source = Path(__file__).with_name("HealthyConsumers.java")
        command = java_command(source, pulsar_cluster.service_url, f"topic://{topic.path}")

        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as clients:
            assert "started\n" in (clients.stdout or ())
            for change in CHANGES:
                topic.call("POST", f"/{change}")
                for _ in range(POLLS_PER_CHANGE):
                    poll()
                    (mirror,) = attached.list_mirrors("prod")
                    observation = attached.read_observation(mirror.incarnation)
                    assert observation.stats.subscriptions.keys() >= SUBSCRIPTIONS
                    assert observation.missing_cursors == {}
            assert clients.poll() is None
