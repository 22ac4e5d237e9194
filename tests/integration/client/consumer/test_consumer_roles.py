"""The statistics name the role of each consumer."""

import pytest

from scalable.client import Admin, QueueConsumer, StreamConsumer
from scalable.domain.errors import Forbidden
from tests.support.cli import Command, command, offline_command
from tests.support.processes import token

__all__ = ["command", "offline_command"]


@pytest.mark.nightly
def test_whoever_can_look_up_a_topic_sees_the_roles_of_its_consumers(command: Command) -> None:
    with Admin() as admin:
        admin.create_topic("orders")
        admin.create_subscription("orders", "jobs", kind="QUEUE", roles=["*"])
        admin.grant_on_topic("orders", "billing", ["consume"])
        admin.grant_on_topic("orders", "intruder", ["consume"])
        admin.grant_on_topic("orders", "viewer", ["lookup"])

    with (
        StreamConsumer(topic="orders", subscription="s", token=token("billing"), name="anna"),
        QueueConsumer(topic="orders", subscription="jobs", token=token("billing"), name="ben"),
        QueueConsumer(topic="orders", subscription="jobs", token=token("intruder"), name="ben"),
        Admin(token=token("viewer")) as viewer,
        Admin(token=token("stranger")) as stranger,
    ):
        roles = {
            name: [(consumer["consumerName"], consumer["role"]) for consumer in subscription["consumers"]]
            for name, subscription in viewer.get_stats("orders")["subscriptions"].items()
        }
        assert roles == {"s": [("anna", "billing")], "jobs": [("ben", "billing"), ("ben", "intruder")]}
        assert "intruder" in command("subscriptions", "get", "orders", "-s", "jobs").out
        with pytest.raises(Forbidden):
            stranger.get_subscription("orders", "jobs")
