"""Simulate idle nodes that receive, decode and discard every pub/sub event.

Each has its own Redis connections. They share one process because 100 real nodes need too much memory.

Usage: python -m bench.idle_subscribers COUNT REDIS_URL DIRECT_CHANNEL LAYER_CHANNEL
"""

import asyncio
import sys
from collections.abc import Callable

import msgspec
import redis.asyncio


async def listen(url: str, channel: str, decode: Callable[[bytes], object]) -> None:
    async with redis.asyncio.Redis.from_url(url) as client, client.pubsub() as pubsub:
        await pubsub.subscribe(channel)
        async for message in pubsub.listen():
            if message["type"] == "message":
                decode(message["data"])


async def main(count: int, url: str, direct_channel: str, layer_channel: str) -> None:
    await asyncio.gather(
        *(listen(url, layer_channel, msgspec.msgpack.decode) for _ in range(count)),
        *(listen(url, direct_channel, msgspec.json.decode) for _ in range(count)),
    )


if __name__ == "__main__":
    asyncio.run(main(int(sys.argv[1]), sys.argv[2], sys.argv[3], sys.argv[4]))
