"""A fetcher's choice between the advertised node and the controller's node."""

import asyncio
from functools import partial
from unittest.mock import AsyncMock

import pytest

from scalable.client.connection import Connection
from scalable.client.consumer.stream import fetcher
from scalable.client.nodes import ConnectionLost, ServiceAddress
from scalable.domain.errors import ReadOnly

KNOWN, ADVERTISED = "https://balancer", "https://node-2"


class Network:
    def __init__(self, fault: str = "") -> None:
        self.fault = fault
        self.contacted: list[str] = []

    async def open(self, address: ServiceAddress) -> Connection:
        self.contacted.append(address.url)
        if address.url == ADVERTISED and self.fault:
            if self.fault == "silent":
                await asyncio.Event().wait()
            raise ReadOnly
        return AsyncMock()


@pytest.mark.parametrize("fault", ["silent", "rejecting"])
async def test_detour_lasts_until_the_node_is_usable(fault: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fetcher, "CONNECT_SECONDS", 0.01)
    monkeypatch.setattr(fetcher, "MAX_PROBE_INTERVAL_SECONDS", 0.01)
    network, chosen = Network(fault), fetcher.NodeRoute(ADVERTISED, partial(ServiceAddress, KNOWN, "token"))
    await chosen.connect(network.open)
    assert network.contacted == [ADVERTISED, KNOWN]
    network = Network()
    with pytest.raises(ConnectionLost):
        await chosen.end_detour(network.open)
    await chosen.connect(network.open)
    assert network.contacted == [ADVERTISED, ADVERTISED]


@pytest.mark.parametrize("url", ["http://node-2", "https://127.0.0.1:8080", "https://a:b@node-2", ""])
async def test_token_is_not_sent_to_an_unsafe_address(url: str) -> None:
    network = Network()
    await fetcher.NodeRoute(url, partial(ServiceAddress, KNOWN, "token")).connect(network.open)
    assert network.contacted == [KNOWN]
