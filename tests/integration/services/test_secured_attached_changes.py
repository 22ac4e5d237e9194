"""Change the topics of two brokers with TLS, through the token of a tenant's admin."""

from pathlib import Path
from typing import Any

import pytest

from launch.embedded.pulsar import VERSION
from tests.support.attached import poll
from tests.support.processes import ProcessFactory, token
from tests.support.pulsar_brokers import TwoBrokers
from tests.support.rest.client import ROOT, Rest

pytestmark = [
    pytest.mark.django_db(transaction=True),
    pytest.mark.nightly,
    pytest.mark.pulsar,
    pytest.mark.timeout(600),
]

CLUSTER = "/admin/v2/scalable-attachments/prod"
NAMESPACE = "/admin/v2/namespaces/pulsar.prod.public/shop"
ORDERS = f"{ROOT}/pulsar.prod.public/shop/orders"
BILLING = f"{ORDERS}/subscriptions/billing"


def test_tenant_admins_token_makes_every_change_through_either_broker(
    rest: Rest, processes: ProcessFactory, tmp_path: Path, settings: Any
) -> None:
    def change(method: str, path: str, body: object = None) -> None:
        response = rest.call(method, path, body)
        assert response.status_code < 300, response.json()["reason"]

    settings.PULSAR_BROKER_HOSTS = ["127.0.0.1"]
    cluster = TwoBrokers(processes, tmp_path)
    with cluster.admin(cluster.brokers[0]) as admin:
        admin.request("PUT", "namespaces/public/shop", json={})
        # On a busy machine, new brokers take longer for their first topics than a change may wait.
        admin.request("PUT", "scalable/public/shop/warm-up", params={"numInitialSegments": 8})
        admin.request("DELETE", "scalable/public/shop/warm-up", params={"force": True})

        # One of the two does not lead the topic, and redirects.
        for method, broker in zip(("PUT", "POST"), cluster.brokers, strict=True):
            connection = {
                "adminUrl": broker.admin_url,
                "serviceUrl": broker.service_url,
                "token": token("tenant-admin"),
                "caCertificate": cluster.authority.file.read_text(),
                "namespaces": ["public/shop"],
                "allows": ["messages", "produce", "subscriptions", "topics", "policies"],
            }
            change(method, CLUSTER, connection)
            assert rest.json(CLUSTER)["brokers"] == [{"broker": None, "version": VERSION}]
            change("PUT", f"{ORDERS}?numInitialSegments=8")
            assert rest.json(f"{ORDERS}/settings")["settings"][1]["value"] == -1  # The brokers' TTL
            change("POST", f"{ORDERS}/retentionPolicy", {"retentionSeconds": 7_200})
            change("POST", f"{NAMESPACE}/retentionPolicy", {"retentionSeconds": 3_600})
            change("POST", f"{NAMESPACE}/quota", {"backlogBytes": 10**9, "messageTtlSeconds": 3_600})
            change("PUT", BILLING)
            for number in range(20):
                change("POST", f"{ORDERS}/messages", {"key": f"k{number}", "value": number})

            change("POST", f"{BILLING}/skip-all")
            assert rest.json(BILLING)["msgBacklog"] == 0
            change("POST", f"{BILLING}/seek?timestamp=0")
            assert rest.json(BILLING)["msgBacklog"] == 20

            admin.request("POST", "scalable/public/shop/orders/split/0")
            assert "Pulsar superuser" in rest.call("PUT", f"{BILLING}2").json()["reason"]

            change("DELETE", BILLING)
            change("DELETE", f"{NAMESPACE}/quota")
            change("DELETE", ORDERS)
            assert admin.get("scalable/public/shop") == []

    # Without the binary protocol, this token can learn only that the broker is new enough.
    change("POST", CLUSTER, {"serviceUrl": "", "allows": ["topics"]})
    poll()
    assert rest.json(CLUSTER)["brokers"] == [{"broker": None, "version": "5.0.2+"}]
