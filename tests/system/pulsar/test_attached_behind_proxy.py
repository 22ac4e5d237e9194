"""Attach two brokers of which the server can reach only a reverse proxy."""

import socket
from pathlib import Path
from typing import Any

import pytest

from launch.ports import HOST, free_port
from scalable.domain.attached.topics import MAX_DIRECT_TOPICS
from tests.support.attached import poll
from tests.support.processes import ProcessFactory, token
from tests.support.pulsar_brokers import TwoBrokers
from tests.support.rest.client import ROOT, Rest
from tests.system.deploy.programs import start_nginx

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.pulsar,
    pytest.mark.timeout(600),
    # A broker logs its redirects as errors.
    pytest.mark.expected_errors(r"^(zookeeper|bookie|first-broker|second-broker)-\d+\.log"),
    pytest.mark.django_db(transaction=True),
]

CLUSTER = "/admin/v2/scalable-attachments/prod"
NAMESPACE = "public/shop"
TOPICS = [f"orders-{number}" for number in range(6)]
SITE = """
server {{
    listen {host}:{port};
    proxy_intercept_errors on;
    recursive_error_pages on;
    error_page 307 = @broker;

    location / {{ proxy_pass {broker_url}; }}
    location @broker {{
        set $target $upstream_http_location;
        proxy_pass $target;
    }}
}}
"""
"""Like Pulsar's own proxy, it follows the brokers' redirects itself."""


def hide_brokers(cluster: TwoBrokers, monkeypatch: pytest.MonkeyPatch) -> None:
    """Act as a firewall between this process and the brokers."""
    urls = [url for broker in cluster.brokers for url in (broker.admin_url, broker.service_url)]
    ports = {int(url.rpartition(":")[2]) for url in urls}
    connect = socket.create_connection

    def connect_unless_hidden(address: tuple[str, int], *args: Any, **kwargs: Any) -> socket.socket:
        if address[1] in ports:
            raise ConnectionRefusedError
        return connect(address, *args, **kwargs)

    monkeypatch.setattr(socket, "create_connection", connect_unless_hidden)


def test_topics_are_watched_and_changed_through_a_reverse_proxy(
    processes: ProcessFactory, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    rest = Rest()

    def change(method: str, path: str, body: object = None) -> None:
        response = rest.call(method, path, body)
        assert response.status_code < 300, response.json()["reason"]

    cluster = TwoBrokers(processes, tmp_path)
    first, _ = cluster.brokers
    with cluster.admin(first) as admin:
        admin.request("PUT", f"namespaces/{NAMESPACE}", json={"bundles": {"numBundles": 16}})
        for name in TOPICS:
            admin.request("PUT", f"scalable/{NAMESPACE}/{name}", params={"numInitialSegments": 2})

    port = free_port()
    site = SITE.format(host=HOST, port=port, broker_url=first.admin_url)
    start_nginx(processes, tmp_path, site=site, port=port)
    hide_brokers(cluster, monkeypatch)

    connection = {"adminUrl": f"http://{HOST}:{port}", "token": token("admin"), "namespaces": [NAMESPACE]}
    change("PUT", CLUSTER, connection | {"allows": ["subscriptions", "topics", "policies"]})
    poll()
    state = rest.json(CLUSTER)
    assert (state["state"], state["error"], state["topics"]) == ("CONNECTED", None, len(TOPICS))
    assert (state["topicLimit"], state["obstacle"]["cause"]) == (MAX_DIRECT_TOPICS, "unconfirmed_upgrade")

    for name in TOPICS:
        topic = f"{ROOT}/pulsar.prod.{NAMESPACE}/{name}"
        change("PUT", f"{topic}/subscriptions/billing")
        change("POST", f"{topic}/retentionPolicy", {"retentionSeconds": 7_200})
    change("DELETE", f"{ROOT}/pulsar.prod.{NAMESPACE}/{TOPICS[0]}")

    change("POST", CLUSTER, {"brokersUpgraded": True})
    poll()
    state = rest.json(CLUSTER)
    assert (state["obstacle"], state["staleTopics"], state["topics"]) == (None, 0, len(TOPICS) - 1)

    reading = {"serviceUrl": first.service_url, "token": token("admin"), "allows": ["messages"]}
    assert "serviceUrl" in rest.call("POST", CLUSTER, reading).json()["reason"]
