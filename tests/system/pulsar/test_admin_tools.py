"""Apache's own admin client and CLI against a node. No broker is involved."""

import json
import time
from importlib.metadata import version
from pathlib import Path
from typing import Any

import pytest

from scalable.client import Admin, Producer, QueueConsumer, StreamConsumer
from scalable.services.load import report_loads
from tests.support.processes import ProcessFactory
from tests.support.pulsar import run_java

pytestmark = [pytest.mark.nightly, pytest.mark.pulsar]

TOPIC = "topic://public/default/orders"
STATS = f"scalable-topics stats {TOPIC}"
SEGMENT_STATS = "scalable-topics segment-stats segment://public/default/orders/0000-ffff-0"
METADATA = f"scalable-topics get-metadata {TOPIC}"
COMMANDS = (
    "clusters list",
    "brokers healthcheck",
    "brokers version",
    "tenants create acme",
    "tenants update acme -r ada",
    "tenants get acme",
    "namespaces create acme/shop",
    "namespaces grant-permission acme/shop --role app --actions produce,consume",
    "namespaces permissions acme/shop",
    "namespaces policies acme/shop",
    "namespaces set-retention acme/shop --time 2h --size -1",
    "namespaces get-retention acme/shop",
    "namespaces remove-retention acme/shop",
    "namespaces get-retention public/default",
    "scalable-topics create acme/shop/carts --segments 2",
    "scalable-topics list acme/shop",
    "scalable-topics delete acme/shop/carts",
    "namespaces delete acme/shop",
    "tenants delete acme",
    "tenants list",
    STATS,
    SEGMENT_STATS,
    f"scalable-topics split-segment {TOPIC} --segment-id 0",
    f"scalable-topics merge-segments {TOPIC} --segment-id-1 1 --segment-id-2 2",
    f"scalable-topics seek {TOPIC} --subscription stream --time 1h",
    f"scalable-topics clear-backlog {TOPIC} --subscription queue",
    METADATA,
)
CONSUMERS = {"stream": ["reader"], "queue": ["worker"]}


def consumer_names(stats: dict[str, Any]) -> dict[str, list[str]]:
    return {
        name: [consumer["consumerName"] for consumer in subscription["consumers"]]
        for name, subscription in stats["subscriptions"].items()
        if subscription["consumers"]
    }


def test_admin_client_and_cli_manage_a_topic_with_live_consumers(processes: ProcessFactory) -> None:
    node = processes.node(SCALABLE_NODE_TIMEOUT_SECONDS="300", SCALABLE_OPERATION_WAIT_SECONDS="60")
    processes.worker()
    url, token = node.url, node.admin_token
    with Admin(url, token) as admin:
        admin.create_topic(TOPIC)
        admin.create_subscription(TOPIC, "unknown-to-java", kind="CHECKPOINT")
        segment = {"topic": TOPIC, "incarnation": admin.get_topic(TOPIC)["incarnation"], "segmentId": 0}
    rates = {"msgRateIn": 1.0, "bytesRateIn": 2.0, "msgRateOut": 3.0, "bytesRateOut": 4.0}
    report_loads(reporter="test", watermark_ms=int(time.time() * 1000), loads=[{**segment, **rates}])

    with (
        StreamConsumer(url, TOPIC, "stream", token, name="reader") as reader,
        QueueConsumer(url, TOPIC, "queue", token, name="worker") as worker,
        Producer(url, TOPIC, token) as producer,
    ):
        producer.send("key", b"value")
        reader.receive(60)
        worker.acknowledge(worker.receive(60))  # With an overdue job, it would disconnect as stalled.
        output = run_java(Path(__file__).with_name("AdminTools.java"), url, token, TOPIC, *COMMANDS)
    results = json.loads(output.splitlines()[-1])

    for stats in (results["getStats"], json.loads(results[STATS])):
        assert stats["controllerBroker"] == url
        assert stats["autoScale"]["policy"]["maxSegments"] == 9
        load = stats["layout"]["segments"]["0"]["load"]
        assert load.pop("ageSeconds") > 0
        assert load == {"msgRateIn": 1, "byteRateIn": 2, "msgRateOut": 3, "byteRateOut": 4}
        assert consumer_names(stats) == CONSUMERS
    for stats in (results["getSegmentStats"], json.loads(results[SEGMENT_STATS])):
        assert consumer_names(stats) == CONSUMERS
        assert stats["subscriptions"]["stream"]["msgBacklog"] == 1
    assert results["getNamespaces"] == ["public/bundled", "public/default", "public/plain"]
    assert "encryption_required" in results["createNamespace"]
    assert results["brokers version"] == version("scalable-topics")
    assert json.loads(results["tenants get acme"])["adminRoles"] == ["ada"]
    assert json.loads(results["namespaces get-retention acme/shop"])["retentionTimeInMinutes"] == 120
    assert results["scalable-topics list acme/shop"] == "topic://acme/shop/carts"
    assert results["tenants list"].split() == ["public", "system"]
    assert json.loads(results[METADATA])["segments"]["3"]["parentIds"] == [1, 2]
