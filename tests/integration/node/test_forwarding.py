"""Any node can report consumer sessions by forwarding the request to the leader."""

from typing import Any

import pytest

from tests.support.leaders import make_leader
from tests.support.processes import LiveNode, ProcessFactory
from tests.support.ws.peers import rest, run_sync
from tests.support.ws.stream_members import member

TOPIC = "public/default/orders"
ENDPOINTS = (f"{TOPIC}/subscriptions/s", f"{TOPIC}/subscriptions/s/assignments", f"{TOPIC}/stats")


def consumers(node: LiveNode, endpoint: str) -> list[tuple[str, str]]:
    """Return each consumer's name and session state."""
    body: Any = rest(node, "GET", endpoint).json()
    found = body["subscriptions"]["s"] if "subscriptions" in body else body
    return [(each["consumerName"], each["session"]) for each in found["consumers"]]


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("endpoint", ENDPOINTS)
async def test_non_leader_forwards_to_leader(
    live_node: LiveNode, processes: ProcessFactory, endpoint: str
) -> None:
    other = processes.node()
    rest(live_node, "PUT", TOPIC)
    await run_sync(make_leader, live_node.url)
    async with member(live_node, "a"):
        assert consumers(live_node, endpoint) == [("a", "CONNECTED")]
        assert consumers(other, endpoint) == [("a", "CONNECTED")]


@pytest.mark.nightly
async def test_node_responds_itself_if_leader_is_unreachable(
    live_node: LiveNode, processes: ProcessFactory
) -> None:
    other = processes.node()
    rest(live_node, "PUT", TOPIC)
    await run_sync(make_leader, live_node.url)
    async with member(live_node, "a"):
        pass
    live_node.process.kill_group()
    assert consumers(other, ENDPOINTS[0]) in ([("a", "UNKNOWN")], [("a", "GRACE")])
