"""The sample traffic that follows the demo."""

from contextlib import suppress
from pathlib import Path

import pytest

from launch.services import traffic_spec
from scalable.client import Admin
from scalable.domain.errors import TopicNotFound
from tests.support.processes import LiveNode, ProcessFactory
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow


def test_traffic_flows_and_leaves_a_users_topic_alone(
    live_node: LiveNode, processes: ProcessFactory, tmp_path: Path
) -> None:
    def is_flowing(topic: str, subscriptions: int) -> bool:
        with suppress(TopicNotFound):
            stats = admin.get_stats(topic)
            return stats["storageSize"] > 0 and len(stats["subscriptions"]) == subscriptions
        return False

    (tmp_path / "admin-token").write_text(live_node.admin_token)
    with Admin(live_node.url, live_node.admin_token) as admin:
        admin.create_namespace("public/demo")
        admin.create_topic("public/demo/payments")
        traffic = processes.run(traffic_spec(url=live_node.url, directory=tmp_path))
        wait_until(
            lambda: is_flowing("public/demo/orders", 2) and is_flowing("public/demo/invoices", 1),
            what="traffic",
        )
        assert (admin.get_topic("public/demo/orders")["autoScalePolicy"] or {})["profile"] == "recommended"
        assert admin.get_topic("public/demo/payments")["autoScalePolicy"] is None
        assert admin.get_stats("public/demo/payments")["storageSize"] == 0
    assert "Traceback" not in traffic.log.tail()
