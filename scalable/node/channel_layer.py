"""Carry notifications for the topic and namespace watches over the Channels layer.

Each node adds one channel to the group, however many watchers it serves. A message only names what changed.
The node's feeds then read the new state from the database and encode it once for all their watchers.
"""

import asyncio
from collections.abc import Sequence
from typing import Any

import redis
from channels.layers import get_channel_layer

from scalable.node.notifier import notifier

ALIAS = "topology"
GROUP = "watches"
TIMEOUT_SECONDS = 2.0


async def send(keys: Sequence[str], *, origin: str) -> None:
    """Send notifier keys to every node."""
    layer: Any = get_channel_layer(ALIAS)
    message = {"type": "watch.changed", "origin": origin, "keys": list(keys)}
    async with asyncio.timeout(TIMEOUT_SECONDS):
        try:
            await layer.group_send(GROUP, message)
        except redis.ConnectionError:  # The pooled connection is stale after a Redis restart.
            await disconnect()  # Only a new connection object reads the TLS files again.
            await layer.group_send(GROUP, message)


async def disconnect() -> None:
    """Close the connections of the current event loop. On the pub/sub layer, a flush does nothing else."""
    layer: Any = get_channel_layer(ALIAS)
    await layer.flush()


async def listen(*, origin: str, subscribed: asyncio.Event) -> None:
    """Fire the keys sent by processes other than `origin`, until the connection fails.

    The layer does not report its connection state, so the node pings its own channel when it is idle.
    `subscribed` is set when the first message arrives.
    """
    layer: Any = get_channel_layer(ALIAS)
    receiving: asyncio.Task[dict[str, Any]] | None = None
    try:
        async with asyncio.timeout(TIMEOUT_SECONDS):
            channel = await layer.new_channel()
            await layer.group_add(GROUP, channel)
        await _ping(layer, channel)

        while True:
            # Cancelling `receive` unsubscribes the channel, so it cannot run under a timeout.
            receiving = asyncio.create_task(layer.receive(channel))
            await asyncio.wait([receiving], timeout=TIMEOUT_SECONDS)
            if not receiving.done():
                await _ping(layer, channel)
                await asyncio.wait([receiving], timeout=TIMEOUT_SECONDS)
            if not receiving.done():
                raise redis.ConnectionError("the channel layer did not deliver a ping")

            message = receiving.result()
            subscribed.set()
            if message["type"] == "watch.changed" and message["origin"] != origin:
                notifier.fire(*message["keys"])
    finally:
        if receiving is not None:
            receiving.cancel()
        await disconnect()


async def _ping(layer: Any, channel: str) -> None:
    async with asyncio.timeout(TIMEOUT_SECONDS):
        await layer.send(channel, {"type": "watch.ping"})
