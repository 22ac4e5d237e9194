"""Which errors of a segment's node make a consumer try another node."""

from unittest.mock import AsyncMock

import pytest

from scalable.client import ConnectionLost, ServiceAddress
from scalable.client.consumer.stream.fetcher import NodeRoute
from scalable.domain.errors import SessionSuperseded


async def test_replaced_consumer_stops_although_the_leader_is_down() -> None:
    route = NodeRoute("http://127.0.0.1:1", lambda: ServiceAddress("http://127.0.0.1:2", "token"))
    open_at = AsyncMock(side_effect=[SessionSuperseded(consumer="billing"), ConnectionLost(1006, "refused")])

    with pytest.raises(SessionSuperseded):
        await route.connect(open_at)
