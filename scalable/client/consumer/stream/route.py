"""Connect to the node that the controller chose for a segment, or to the controller's node instead."""

import asyncio
from collections.abc import Awaitable, Callable

from scalable.client._utils import time_limit
from scalable.client.connection import Backoff, Connection, ConnectionLost, ServiceAddress, logger

CONNECT_SECONDS = 2.0
"""The time allowed for the preferred node. A firewall may drop the attempt without a response."""
MAX_PROBE_INTERVAL_SECONDS = 30.0

Open = Callable[[ServiceAddress], Awaitable[Connection]]


class NodeRoute:
    """Prefers the node at `url`. Any node can serve any segment, so `fallback()` works in its place."""

    def __init__(self, url: str, fallback: Callable[[], ServiceAddress]) -> None:
        self.url = url
        self._fallback = fallback
        self._is_detour = False
        self._probes = Backoff(first_seconds=1.0, limit_seconds=MAX_PROBE_INTERVAL_SECONDS)

    async def connect(self, open_at: Open) -> Connection:
        if self._fallback().url != self.url and (connection := await self._try_preferred(open_at)):
            self._is_detour = False
            self._probes.reset()
            return connection
        self._is_detour = self._fallback().url != self.url
        return await open_at(self._fallback())

    async def end_detour(self, open_at: Open) -> None:
        """Raise ConnectionLost once the preferred node can replace the fallback. Never returns."""
        while self._is_detour:
            await asyncio.sleep(self._probes.next_seconds())
            if probe := await self._try_preferred(open_at):
                await probe.close()
                raise ConnectionLost(1000, f"switching to {self.url}")
        await asyncio.Event().wait()

    async def _try_preferred(self, open_at: Open) -> Connection | None:
        known = self._fallback()
        try:
            preferred = ServiceAddress([self.url], known.token, tls=known.tls)
            if _may_receive_token(preferred, known):
                async with time_limit(CONNECT_SECONDS):
                    return await open_at(preferred)
        except Exception as error:  # If the error is not specific to this node, the fallback reports it too.
            logger.info("Cannot read from %s, using %s instead: %r", self.url, known.url, error)
        return None


def _may_receive_token(advertised: ServiceAddress, known: ServiceAddress) -> bool:
    """Reject an address that would drop TLS, or that leads from a remote cluster to this machine."""
    drops_tls = known.url.lower().startswith("https:") and not advertised.url.lower().startswith("https:")
    is_misdirected = advertised.is_loopback and not known.is_loopback
    return advertised.url in known.urls or not (drops_tls or is_misdirected)
