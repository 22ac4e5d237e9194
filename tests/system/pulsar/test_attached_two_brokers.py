"""The reports of two secured brokers keep attached topics current, also after one of them has crashed."""

import subprocess
from pathlib import Path

import pytest

from scalable.metadata import attached
from scalable.services.attached.clusters import attach_cluster, update_cluster
from tests.support.attached import poll
from tests.support.processes import ProcessFactory, token
from tests.support.pulsar import java_command
from tests.support.pulsar_brokers import TwoBrokers
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.pulsar,
    pytest.mark.timeout(900),
    pytest.mark.django_db(transaction=True),
]

NAMESPACE = "public/shop"
IDLE_TOPICS = 5


def poll_reports() -> bool:
    """Poll, and return whether the brokers' reports alone have kept all topics current."""
    poll()
    mirrors = attached.list_mirrors("prod")
    current = [mirror for mirror in mirrors if not mirror.stale and mirror.read_at_ms != mirror.polled_at_ms]
    return len(current) == IDLE_TOPICS + 1


def test_reports_cover_all_topics(
    processes: ProcessFactory, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("ROTATED_TOPICS", "REFRESH_MS"):
        monkeypatch.setattr(f"scalable.services.attached.planning.{name}", 0)

    cluster = TwoBrokers(processes, tmp_path)
    survivor, victim = cluster.brokers
    with cluster.admin(survivor) as pulsar:
        pulsar.request("PUT", f"namespaces/{NAMESPACE}", json={})
        for name in ("orders", *(f"idle-{number}" for number in range(IDLE_TOPICS))):
            pulsar.request("PUT", f"scalable/{NAMESPACE}/{name}", params={"numInitialSegments": 6})

    attach_cluster(
        name="prod",
        admin_url=survivor.admin_url,
        token=token("admin"),
        ca_certificate=cluster.authority.file.read_text(),
        namespaces=[NAMESPACE],
    )

    def has_traffic_on_both_brokers() -> bool:
        mirrors = attached.read_observations([mirror.incarnation for mirror in attached.list_mirrors("prod")])
        busy = [seen.stats for seen in mirrors.values() if seen.stats.msg_rate_in]
        owners = {
            segment.owner_broker
            for seen in mirrors.values()
            for segment in seen.stats.layout.segments.values()
        }
        return (
            bool(busy) and len(owners) == 2 and any(each.consumers for each in busy[0].subscriptions.values())
        )

    arguments = (
        survivor.service_url,
        token("admin"),
        str(cluster.authority.file),
        f"topic://{NAMESPACE}/orders",
    )
    command = java_command(Path(__file__).with_name("ScalingTraffic.java"), *arguments)
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL) as traffic:
        try:

            def is_reported() -> bool:
                assert traffic.poll() is None
                return poll_reports() and has_traffic_on_both_brokers()

            # A stopped stream consumer has a grace period of a minute, in which its topic is read on its own.
            wait_until(is_reported, "the reports", timeout_seconds=300)
        finally:
            traffic.kill()

    victim.process.kill_group()
    wait_until(
        lambda: not poll_reports() and attached.read_cluster("prod").stale_topics,
        "stale topics",
        timeout_seconds=120,
    )
    wait_until(poll_reports, "the survivor's report", timeout_seconds=300)

    assert attached.read_cluster("prod").topic_limit == 5_000
    update_cluster(name="prod", token=token("tenant-admin"))
    poll()
    lesser = attached.read_cluster("prod")
    assert (lesser.topic_limit, lesser.stale_topics, lesser.error) == (500, 0, None)
