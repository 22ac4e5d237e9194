"""Replication between installations that store their payloads in Pulsar."""

import json
from uuid import uuid4

import httpx
import pytest

from scalable.client import Admin, Producer, StreamConsumer
from tests.support.pulsar import PulsarCluster
from tests.support.replication import TOPIC, Site
from tests.support.waiting import wait_until


@pytest.mark.nightly
def test_payloads_in_pulsar_are_replicated(east: Site, west: Site, pulsar_cluster: PulsarCluster) -> None:
    here, there = (
        {
            **pulsar_cluster.environment,
            "SCALABLE_STORAGE_BACKEND": "pulsar",
            "SCALABLE_PULSAR_INLINE_BYTES": "0",
            "SCALABLE_PULSAR_NAMESPACE": f"scalable/{site.database}",
        }
        for site in (east, west)
    )
    east.processes.replicator(**here)
    source, target = east.processes.node(**here), west.processes.node(**there)
    west.url = target.url
    east.create_topic()
    west.create_topic(2)
    east.replicate_to(west)
    token = source.admin_token
    with (
        Producer(source.url, TOPIC, token) as producer,
        StreamConsumer(
            target.url, TOPIC, token=token, subscription="s", initial_position="earliest"
        ) as consumer,
        Admin(source.url, token) as local,
        Admin(target.url, token) as remote,
    ):

        def replicate_one() -> bool:
            """Return whether both sides use Pulsar. The first batches of a segment stay in PostgreSQL."""
            value = uuid4().bytes
            producer.send("key", value)
            assert consumer.receive(timeout_seconds=60).value == value
            return all(admin.get_storage_policy(TOPIC)["pulsarBytes"] for admin in (local, remote))

        wait_until(replicate_one)

        # An upload appends in its own transaction. Its repetition must store nothing.
        bytes_before = local.get_storage_policy(TOPIC)["pulsarBytes"]
        for _ in range(2):
            httpx.put(
                f"{source.url}/admin/v2/scalable/{TOPIC.path}/uploads/u?fileName=a.csv&keyField=id",
                content="id;n\n" + "".join(f"key;{n}\n" for n in range(2_100)),
                headers={"Authorization": f"Bearer {token}"},
                timeout=60,
            ).raise_for_status()

        received = [json.loads(consumer.receive(timeout_seconds=60).value)["n"] for _ in range(2_100)]
        assert received == [str(n) for n in range(2_100)]
        assert local.get_storage_policy(TOPIC)["pulsarBytes"] > bytes_before
        assert replicate_one()
