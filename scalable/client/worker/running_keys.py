"""Keep a worker's key callbacks away from the keys whose handlers are running.

A handler that ended after `on_revoked` would put its key's state back in the application's cache. Delaying
the whole call would let one slow handler stop all keys. The call therefore leaves out each running key, and
is repeated for that key alone when its handler has ended.
"""

from collections import deque

from scalable.client.consumer.key_callbacks import KeyCallback, KeyCallbacks, KeySet, KeySubset
from scalable.client.consumer.message import Message
from scalable.client.worker.handler import Handler
from scalable.domain.names import TopicName

_OwedCalls = deque[tuple[KeyCallback, KeySet]]


class RunningKeys:
    """Makes a worker's calls of `on_assigned` and `on_revoked`. Each key gets its calls in their order."""

    def __init__(self, callbacks: KeyCallbacks, handler: Handler) -> None:
        self._callbacks = callbacks
        self._handler = handler
        self._owed: dict[tuple[TopicName, str], _OwedCalls] = {}
        """The calls that have left out each running key."""
        callbacks.call_in_worker = self._call_back

    def add(self, message: Message) -> None:
        """Record that a message's handler starts."""
        if message.key is not None:
            self._owed[message.topic, message.key] = deque()

    async def remove(self, message: Message) -> None:
        """Record that a message's handler has ended, and make the calls that its key is owed."""
        if message.key is None:
            return

        if owed := self._owed.get((message.topic, message.key)):
            async with self._callbacks.take_turn():
                await self._catch_up(owed)
        self._owed.pop((message.topic, message.key), None)

    async def _call_back(self, callback: KeyCallback, keys: KeySet) -> None:
        # A worker closes its consumer only after it has given up on the handlers that still run.
        while self._callbacks.is_closing and self._owed:
            _, owed = self._owed.popitem()
            await self._catch_up(owed)

        running = {key for topic, key in self._owed if topic == keys.topic and key in keys}
        for key in running:
            self._owed[keys.topic, key].append((callback, KeySubset(keys, {key}.__contains__)))

        idle = KeySubset(keys, lambda key: key not in running) if running else keys
        await self._handler.call_back(callback, idle)

    async def _catch_up(self, owed: _OwedCalls) -> None:
        while owed:
            await self._handler.call_back(*owed.popleft())
