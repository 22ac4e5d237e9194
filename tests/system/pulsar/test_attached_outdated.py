"""A real Pulsar 5.0.1 is watched and read, but not changed."""

from dataclasses import replace
from pathlib import Path

import pytest

from launch.embedded.pulsar import embedded_pulsar
from scalable.pulsar.versions import read_versions
from tests.support.attached import find_problems, poll
from tests.support.jvm import FAST_OPTIONS
from tests.support.native_topics import NativeTopic
from tests.support.processes import ProcessFactory
from tests.support.pulsar import BROKER_SETTINGS, PulsarCluster
from tests.support.rest.client import Rest

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.pulsar,
    pytest.mark.timeout(900),
    pytest.mark.django_db(transaction=True),
]

CLUSTER = "/admin/v2/scalable-attachments/prod"
OUTDATED_VERSION = "5.0.1"


def test_outdated_broker_is_shown_but_not_changed(processes: ProcessFactory, tmp_path: Path) -> None:
    rest = Rest()
    broker = embedded_pulsar(
        directory=tmp_path, report=print, settings=BROKER_SETTINGS, version=OUTDATED_VERSION
    )
    java, *arguments = broker.spec.argv
    processes.run(replace(broker.spec, argv=(java, *FAST_OPTIONS, *arguments)))
    cluster = PulsarCluster(broker.service_url, broker.admin_url)

    with cluster.admin() as admin:
        topic = NativeTopic(rest, cluster, admin, "public/default/orders")
        topic.set_namespace_retention(minutes=60)
        topic.leave_backlog()

        urls = {"adminUrl": cluster.admin_url, "serviceUrl": cluster.service_url}
        settings = {"mode": "manage", "allows": ["messages", "produce", "subscriptions"]}
        assert rest.call("PUT", CLUSTER, urls | settings).status_code == 204
        poll()

        assert [broker["version"] for broker in rest.json(CLUSTER)["brokers"]] == [OUTDATED_VERSION]
        assert read_versions(admin, {}, []) == [(None, OUTDATED_VERSION)]
        assert rest.json(f"{topic.mirror}/stats")["subscriptions"]["billing"]["msgBacklog"] == 5
        assert len(rest.json(f"{topic.mirror}/messages")["messages"]) == 5
        assert rest.call("GET", f"{topic.mirror}/settings").status_code == 200

        for path in ("split/0", "subscriptions/billing/skip-all"):
            assert rest.error("POST", f"{topic.mirror}/{path}") == (412, "pulsar_change_unsafe")
        assert topic.call("GET", "/autoScalePolicy") is None

    find_problems(rest)
    problems = rest.json("/admin/v2/scalable-problems")["problems"]
    outdated = {
        problem["kind"]: problem["severity"] for problem in problems if "outdated" in problem["title"].lower()
    }
    assert outdated == {"service": "critical", "autoscaling": "warning"}
