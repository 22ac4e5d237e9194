"""Notify all nodes of committed changes.

Notifications for the topic and namespace watches use the Channels layer. The rest, including those for
produce and consume, use Redis pub/sub directly. Messages contain only notifier keys. Losing one causes a
delay but no data loss, because each node also polls the database.
"""

import asyncio
import logging
import time
import uuid
from abc import abstractmethod
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any

import msgspec
import redis
import uvloop
from django.conf import settings

from scalable import events
from scalable.node import channel_layer
from scalable.node.notifier import (
    access_key,
    activity_key,
    evictions_key,
    namespace_key,
    nodes_key,
    notifier,
    operation_key,
    pauses_key,
    policy_key,
    producers_key,
    queue_key,
    segment_key,
    subscription_key,
    topic_key,
    topology_key,
)
from scalable.utils.background_sender import BackgroundSender
from scalable.utils.valkey import RoleCheck, ValkeyUrl, absent_key

logger = logging.getLogger(__name__)

PUBLISH_TIMEOUT_SECONDS = 1.0
PENDING_KEYS_MAX = 50_000
SILENCE_SECONDS = 2.0
ROLE_CHECK_SECONDS = 2.0
RETRY_SECONDS_MIN = 0.1
RETRY_SECONDS_MAX = 5.0
ONLY_NODE_PAUSE_SECONDS = 0.05


def channel() -> str:
    """Return the name of the direct Redis channel."""
    return f"{settings.SCALABLE_REDIS_PREFIX}events"


_FIXED_KEYS: dict[type[events.Event], tuple[str, ...]] = {
    events.AccessChanged: (access_key(),),
    events.ConnectionsEvicted: (evictions_key(),),
    events.NodeStopped: (nodes_key(),),
    events.PausesChanged: (pauses_key(),),
}


def direct_keys(event: events.Event) -> tuple[str, ...]:
    """Return the notifier keys that an event sends over the direct channel."""
    match event:
        case events.TopicChanged(incarnation=incarnation) | events.TopicDeleted(incarnation=incarnation):
            return (topic_key(incarnation),)
        case events.NamespacePolicyChanged(tenant=tenant, namespace=namespace):
            return (policy_key(tenant, namespace),)
        case events.OperationChanged(operation_id=operation_id, has_ended=True):  # Requests wait for the end.
            return (operation_key(operation_id),)
        case (
            events.SegmentAppended(incarnation=incarnation, segment_id=segment_id)
            | events.SegmentTerminated(incarnation=incarnation, segment_id=segment_id)
            | events.SegmentTrimmed(incarnation=incarnation, segment_id=segment_id)
        ):
            return (segment_key(incarnation, segment_id),)
        case events.StableOffsetsAdvanced(incarnation=incarnation, segment_ids=segment_ids):
            return tuple(segment_key(incarnation, segment_id) for segment_id in segment_ids)
        case events.AssignmentChanged(subscription_id=subscription_id):
            return (subscription_key(subscription_id),)
        case events.QueueChanged(subscription_id=subscription_id, segment_id=segment_id):
            return (queue_key(subscription_id, segment_id),)
        case events.ProducerLeaseEnded(incarnation=incarnation):
            return (producers_key(incarnation),)
        case _:
            return _FIXED_KEYS.get(type(event), ())


def watch_keys(event: events.Event) -> tuple[str, ...]:
    """Return the notifier keys that an event sends over the channel layer."""
    match event:
        case events.TopicChanged(incarnation=incarnation) | events.TopicDeleted(incarnation=incarnation):
            return (topology_key(incarnation),)
        case events.NamespaceChanged(tenant=tenant, namespace=namespace):
            return (namespace_key(tenant, namespace),)
        case events.OperationChanged(incarnation=incarnation):
            return (activity_key(incarnation),)
        case _:
            return ()


def publish(event: events.Event) -> None:
    """Notify this process of a committed event immediately, and other processes in the background."""
    for publisher, keys in ((_layer_publisher, watch_keys(event)), (_publisher, direct_keys(event))):
        if keys:
            notifier.fire_threadsafe(*keys)
            if settings.SCALABLE_PUBSUB_ENABLED:
                publisher.offer(keys)


def notify_other_nodes(keys: Iterable[str]) -> None:
    """Send the keys of a committed change in the background, without firing them in this process."""
    if settings.SCALABLE_PUBSUB_ENABLED:
        _publisher.offer(keys)


@dataclass(slots=True)
class Status:
    """The state of this node's subscriptions. `error` is None while they are connected."""

    error: str | None = "not connected yet"


status = Status()


async def run() -> None:
    """Receive notifications from other processes until cancelled, reconnecting with backoff."""
    delay_seconds = RETRY_SECONDS_MIN
    while True:
        subscriber = Subscriber()
        try:
            await subscriber.listen()
        except (redis.RedisError, OSError) as error:
            if subscriber.subscribed:
                delay_seconds = RETRY_SECONDS_MIN
            logger.warning("Cannot receive notifications (%r). Retrying in %.1f s", error, delay_seconds)
        finally:
            status.error = "not connected"

        await asyncio.sleep(delay_seconds)
        delay_seconds = min(delay_seconds * 2, RETRY_SECONDS_MAX)


class Subscriber:
    """One subscription to both the channel layer and the direct channel.

    The layer hides reconnects, and with them lost messages. Both subscriptions therefore restart when either
    fails or the server becomes a replica, and all waiters reread the database once both are back.
    """

    def __init__(self) -> None:
        self.subscribed = False
        self._role = _create_role_check()
        self._layer_subscribed = asyncio.Event()
        self._is_ping_unanswered = False

    async def listen(self) -> None:
        """Receive notifications until a connection fails, or the server is not the primary."""
        try:
            await self._role.require_primary()
            await self._listen_to_both()
        finally:
            await self._role.close()

    async def _listen_to_both(self) -> None:
        listen_to_layer = channel_layer.listen(
            origin=_layer_publisher.origin, subscribed=self._layer_subscribed
        )
        loops = listen_to_layer, self._listen_directly(), self._watch_role()
        tasks = [asyncio.create_task(loop) for loop in loops]

        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            done.pop().result()
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _watch_role(self) -> None:
        while True:
            await asyncio.sleep(ROLE_CHECK_SECONDS)
            await self._role.require_primary()

    async def _listen_directly(self) -> None:
        await self._layer_subscribed.wait()
        valkey = ValkeyUrl.parse(settings.SCALABLE_REDIS_URL)
        client = valkey.connect_async(connect_timeout_seconds=PUBLISH_TIMEOUT_SECONDS)

        async with client, client.pubsub() as subscriber:
            await subscriber.subscribe(channel())
            while True:
                message = await subscriber.get_message(timeout=SILENCE_SECONDS)
                if message is None:
                    await self._probe(subscriber)
                else:
                    self._handle(message)

    async def _probe(self, subscriber: Any) -> None:
        # Only a ping distinguishes a dead connection from an idle one.
        if self._is_ping_unanswered:
            raise redis.ConnectionError("Redis did not respond to a ping")

        self._is_ping_unanswered = True
        await subscriber.ping()

    def _handle(self, message: dict[str, Any]) -> None:
        self._is_ping_unanswered = False
        if message["type"] == "subscribe":
            self.subscribed = True
            status.error = None
            notifier.resync()
        elif message["type"] == "message":
            notifier.fire(*_foreign_keys(message["data"]))


def _create_role_check() -> RoleCheck:
    valkey = ValkeyUrl.parse(settings.SCALABLE_REDIS_URL)
    prefix = settings.SCALABLE_REDIS_PREFIX
    return RoleCheck(valkey, prefix=prefix, timeout_seconds=channel_layer.TIMEOUT_SECONDS)


class Message(msgspec.Struct):
    """A message on the direct channel. `origin` identifies the publishing process."""

    origin: str
    keys: list[str]


def _foreign_keys(data: bytes) -> list[str]:
    """Decode the keys of a message. Skip messages from this process, whose keys have already fired."""
    try:
        message = msgspec.json.decode(data, type=Message)
    except msgspec.DecodeError, RecursionError:
        logger.warning("Ignoring a malformed message on %s", channel())
        return []
    return [] if message.origin == _publisher.origin else message.keys


class Publisher(BackgroundSender[str]):
    """Publishes batches of keys from a background thread, so that a commit never waits for Redis."""

    def __init__(self) -> None:
        super().__init__(
            type(self).__name__, max_pending=PENDING_KEYS_MAX, close_timeout_seconds=PUBLISH_TIMEOUT_SECONDS
        )

    def reset(self) -> None:
        super().reset()
        self.origin = uuid.uuid4().hex
        self._failing = False

    def send(self, items: Sequence[str]) -> None:
        """Publish the keys in one message. Log only the first of consecutive failures."""
        try:
            self._publish(items)
            self._failing = False
        except (redis.RedisError, OSError) as error:
            if not self._failing:
                logger.warning("Cannot publish notifications (%r). Other nodes fall back to polling", error)
            self._failing = True

    @abstractmethod
    def _publish(self, keys: Sequence[str]) -> None: ...


class LayerPublisher(Publisher):
    """Publishes to the channel layer. It keeps one event loop, because the layer connects once per loop."""

    def reset(self) -> None:
        super().reset()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._role: RoleCheck | None = None

    def close(self) -> None:
        super().close()
        if self._loop is not None and not self._loop.is_running():
            self._loop.run_until_complete(self._disconnect())
            self._loop.close()
            self._loop = None

    def _publish(self, keys: Sequence[str]) -> None:
        if self._loop is None:
            # asyncio's own loop resolves host names in a thread pool, which is unavailable at process exit.
            self._loop = uvloop.new_event_loop()

        try:
            self._loop.run_until_complete(self._send_to_primary(keys))
        except redis.ConnectionError, redis.ReadOnlyError:  # The server has restarted or been replaced.
            self._loop.run_until_complete(self._send_to_primary(keys))

    async def _send_to_primary(self, keys: Sequence[str]) -> None:
        self._role = self._role or _create_role_check()
        try:
            await self._role.require_primary()
            await channel_layer.send(keys, origin=self.origin)
        except redis.RedisError, OSError:
            await self._disconnect()
            raise

    async def _disconnect(self) -> None:
        if self._role is not None:
            await self._role.close()
            self._role = None
            await channel_layer.disconnect()


class DirectPublisher(Publisher):
    """Publishes to the direct Redis channel."""

    def reset(self) -> None:
        super().reset()
        self._client: redis.Redis | None = None

    def _publish(self, keys: Sequence[str]) -> None:
        message = msgspec.json.encode(Message(self.origin, list(keys)))
        try:
            receiver_count = self._send_to_primary(message)
        except redis.ReadOnlyError:  # A new connection may reach the new primary.
            receiver_count = self._send_to_primary(message)

        if receiver_count == 1 and status.error is None:
            # This node was the only receiver. Merge the next keys instead of sending a message per commit.
            time.sleep(ONLY_NODE_PAUSE_SECONDS)

    def _send_to_primary(self, message: bytes) -> int:
        """Return the number of receivers. A replica accepts PUBLISH, so a write goes along to reveal it."""
        client = self._connected()
        commands = client.pipeline(transaction=False)
        commands.delete(absent_key(settings.SCALABLE_REDIS_PREFIX))
        commands.publish(channel(), message)
        written, published = commands.execute(raise_on_error=False)

        if isinstance(written, redis.ReadOnlyError):
            client.connection_pool.disconnect()
            raise written
        if isinstance(published, redis.RedisError):
            raise published
        return int(published)

    def _connected(self) -> redis.Redis:
        if self._client is None:
            valkey = ValkeyUrl.parse(settings.SCALABLE_REDIS_URL)
            self._client = valkey.connect(timeout_seconds=PUBLISH_TIMEOUT_SECONDS, retries=1)
        return self._client


_publisher = DirectPublisher()
_publisher.register_process_hooks()
_layer_publisher = LayerPublisher()
_layer_publisher.register_process_hooks()
