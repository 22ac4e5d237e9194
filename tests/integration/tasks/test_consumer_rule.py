"""Consumer changes trigger the autoscaler without Celery beat."""

from collections.abc import Iterator

import pytest

from launch.processes.process import ManagedProcess
from scalable.client import Admin, AsyncStreamConsumer
from tests.support.processes import LiveNode
from tests.support.waiting import eventually

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.slow]
TOPIC = "topic://public/default/joined"
POLICY = {
    "profile": "pip-483",
    "autoScaleIntervalSeconds": 3_600,
    "splitCooldownSeconds": 0,
    "maxSegments": 2,
}


@pytest.fixture
def admin(live_node: LiveNode) -> Iterator[Admin]:
    with Admin(live_node.url, live_node.admin_token) as client:
        client.create_topic(TOPIC)
        client.set_policy(TOPIC, POLICY)
        yield client


def held_by(admin: Admin) -> list[str]:
    """Return the guards that blocked the latest decision."""
    (newest,) = admin.list_decisions(TOPIC, limit=1)
    return [guard["guard"] for guard in newest["explanation"]["heldBy"]]


def operations(admin: Admin) -> list[tuple[str, str, str | None]]:
    return [(each["kind"], each["reason"], each["outcome"]) for each in admin.list_operations(TOPIC)]


@pytest.mark.nightly
async def test_joining_and_leaving_consumers_trigger_evaluation(
    live_node: LiveNode, admin: Admin, celery_worker_process: ManagedProcess
) -> None:
    """Beat is not running and the interval is an hour, so only consumer changes can cause decisions."""
    members = [
        AsyncStreamConsumer(live_node.url, TOPIC, "group", live_node.admin_token, name=f"member {number}")
        for number in range(3)
    ]
    async with members[0]:
        await eventually(lambda: bool(admin.list_decisions(TOPIC, limit=1)), what="a decision")
        assert operations(admin) == []
        async with members[1]:
            split = [("SPLIT", "consumer-count", "SUCCEEDED")]
            await eventually(lambda: operations(admin) == split, what="a split for the second consumer")
            async with members[2]:
                await eventually(lambda: "MAX_SEGMENTS" in held_by(admin), what="the segment limit")
            await eventually(lambda: "MAX_SEGMENTS" not in held_by(admin), what="the guard to clear")
    assert operations(admin) == split
