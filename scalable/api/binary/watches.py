"""Send the layout of a topic (PIP-468) and the topics of a namespace (PR-25648) to V5 clients."""

import asyncio
from collections.abc import Coroutine, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

from django.conf import settings

from scalable.api.binary.connection import Connection
from scalable.api.binary.errors import is_temporary
from scalable.api.binary.handlers import handles
from scalable.api.binary.names import parse_topic
from scalable.api.binary.topics import find_watched_topic, topic_scope
from scalable.api.sessions.lifetime import Lifetime, known_error
from scalable.domain.access import Permission, Scope
from scalable.domain.errors import FrameInvalid, NoLeader, NotFound, ScalableError, TopicDeleted
from scalable.domain.names import NamespaceName
from scalable.metadata.controller import BinaryUrls
from scalable.node.connections import Credentials
from scalable.node.listeners import choose_listener, read_listeners
from scalable.node.runtime import node
from scalable.node.watch.namespaces import NamespaceFeed, NumberedFrame, filter_size_bytes, namespace_feeds
from scalable.node.watch.topics import TopicFeed, TopicUpdate, feeds
from scalable.pulsar.protocol import commands
from scalable.pulsar.protocol.protobuf import Message
from scalable.services.controller.sessions import Leadership, acquire_leadership
from scalable.services.topics.watch import Topology
from scalable.wire.frames import SegmentFrame
from scalable.wire.frames.watch import MAX_FILTER_BYTES, TopicsDiff


class Watch(Lifetime):
    """Runs from its request until the client closes it or it fails."""

    def __init__(self, connection: Connection, request: Message, watch_id: int) -> None:
        super().__init__()
        self._connection = connection
        self._request = request
        self._id = watch_id
        self._is_answered = False
        self._ended = asyncio.Event()

    async def open(self) -> None:
        """Authorize the watch and join its feed."""
        raise NotImplementedError

    def start(self) -> Coroutine[Any, Any, None]:
        """Return a coroutine that ends when the watch has opened or failed."""
        table = self._connection.table(type(self))
        if previous := table.get(self._id):
            previous.end()
        table[self._id] = self

        self._running = self._connection.spawn_detached(self._release_at_end())
        return _wait_for(self.spawn(self.open()))

    async def _release_at_end(self) -> None:
        await self._ended.wait()
        await self.release()
        if (table := self._connection.table(type(self))).get(self._id) is self:
            del table[self._id]

    def end(self) -> None:
        self._ended.set()

    async def close(self) -> None:
        self.end()
        await self.wait_closed()

    def fail(self, error: BaseException) -> None:
        client_error = known_error(error)
        if self._ended.is_set():
            return

        if self.needs_reconnect(client_error):
            # A client ignores a late error, and would keep an outdated state.
            self._connection.fail(client_error)
        else:
            self._connection.refuse(self._request, client_error)
        self.end()

    def needs_reconnect(self, error: ScalableError) -> bool:
        return self._is_answered and not isinstance(error, NotFound)

    def _send(self, update: Message) -> None:
        if not self._ended.is_set():
            self._is_answered = True
            self._connection.send(update)


async def _wait_for(task: asyncio.Task[None]) -> None:
    await asyncio.wait([task])


class DagWatch(Watch):
    """Sends the whole layout after each change. A slow client skips to the newest."""

    _request: commands.ScalableTopicLookup
    _state: Topology
    _feed: TopicFeed | None = None
    _elected: Leadership | None = None

    async def open(self) -> None:
        connection = self._connection
        topic = parse_topic(self._request.topic).topic
        self._changed = asyncio.Event()
        await self.load_and_admit(Credentials(connection.subject, Permission.LOOKUP, topic_scope(topic)))

        create = self._request.create_if_missing
        incarnation = await find_watched_topic(connection, topic, session_id=self._id, create=create)

        # A new consumer does not follow a redirect, so all clients must learn of the same leader first.
        if not settings.SCALABLE_READ_ONLY:
            with suppress(NoLeader):
                self._elected = await node.call(acquire_leadership, name=topic, node_id=node.id)

        self._feed = feeds.join_incarnation(self, incarnation)
        self.spawn(self._send_changes())

    def needs_reconnect(self, error: ScalableError) -> bool:
        """The request does not show whether the client has a layout from an earlier connection."""
        return is_temporary(error) or super().needs_reconnect(error)

    async def _send_changes(self) -> None:
        while True:
            await self._changed.wait()
            await self._connection.wait_until_ready()
            self._changed.clear()

            state = self._state
            elected = self._elected
            if elected is not None and elected.term > state.term:  # The feed has not seen the election yet.
                state = replace(state, controller_url=elected.url)

            other_urls = {*state.node_urls, state.controller_url} - {node.url, None}
            listeners = await node.call(read_listeners) if other_urls else {}
            dag = self._build_dag(state, listeners)
            self._send(
                commands.ScalableTopicUpdate(session_id=self._id, dag=dag, resolved_topic_name=state.topic)
            )

    def topic_changed(self, update: TopicUpdate) -> None:
        self._state = update.state
        self._changed.set()

    def topic_deleted(self, incarnation: int) -> None:
        self.fail(TopicDeleted(topic=self._request.topic))

    async def closed(self) -> None:
        if self._feed is not None:
            feeds.leave(self, self._feed)

    def _build_dag(self, state: Topology, listeners: Mapping[str, BinaryUrls]) -> commands.ScalableTopicDag:
        needs_tls = self._connection.is_encrypted

        addresses = []
        for segment in state.segments.values():
            if segment.nodeUrl is None:
                continue
            urls = choose_listener(listeners.get(segment.nodeUrl), needs_tls=needs_tls)
            address = commands.SegmentBrokerAddress(
                segment_id=segment.segmentId, broker_url=urls.plain or urls.tls
            )
            if urls.tls:
                address.broker_url_tls = urls.tls
            addresses.append(address)

        leader = choose_listener(listeners.get(state.controller_url or ""), needs_tls=needs_tls)
        dag = commands.ScalableTopicDag(
            epoch=state.epoch,
            segments=[_describe(segment) for segment in state.segments.values()],
            segment_brokers=addresses,
            controller_broker_url=leader.plain or leader.tls,
        )
        if leader.tls:
            dag.controller_broker_url_tls = leader.tls
        return dag


def _describe(segment: SegmentFrame) -> commands.SegmentInfo:
    info = commands.SegmentInfo(
        segment_id=segment.segmentId,
        hash_start=segment.start,
        hash_end=segment.end,
        sealed=segment.state == "SEALED",
        parent_ids=segment.parentIds,
        child_ids=segment.childIds,
        created_at_epoch=segment.createdAtEpoch,
        created_at_ms=segment.createdAtMs,
        entry_bucket_splits=segment.entryBucketSplits,
    )

    if info.sealed:
        info.sealed_at_epoch = segment.sealedAtEpoch
        info.sealed_at_ms = segment.sealedAtMs
    return info


class NamespaceWatch(Watch):
    _request: commands.WatchScalableTopics
    _feed: NamespaceFeed | None = None

    async def open(self) -> None:
        name = NamespaceName.parse(self._request.namespace)
        filters = {pair.key: pair.value for pair in self._request.property_filters}
        if (size := filter_size_bytes(filters)) > MAX_FILTER_BYTES:
            raise FrameInvalid(problem=f"the filters take {size} bytes but the limit is {MAX_FILTER_BYTES}")

        scope = Scope(name.tenant, name.namespace)
        await self.load_and_admit(Credentials(self._connection.subject, Permission.LOOKUP, scope))

        known_hash = self._request.current_hash or None
        self._is_answered = known_hash is not None  # The client has reconnected, and may get no snapshot.
        self._feed = namespace_feeds.join(self, name=name, filters=filters, known_hash=known_hash)

    def push_update(self, frames: Sequence[NumberedFrame]) -> None:
        names: list[str] = []
        for numbered in frames:
            frame = numbered.frame
            if isinstance(frame, TopicsDiff):
                diff = commands.ScalableTopicsDiff(added=frame.added, removed=frame.removed)
                self._send(commands.WatchScalableTopicsUpdate(watch_id=self._id, diff=diff))
                continue

            names += frame.topics
            if not frame.remaining:
                snapshot = commands.ScalableTopicsSnapshot(topics=names)
                self._send(commands.WatchScalableTopicsUpdate(watch_id=self._id, snapshot=snapshot))

    async def closed(self) -> None:
        if self._feed is not None:
            namespace_feeds.leave(self, self._feed)


@handles(commands.ScalableTopicLookup)
def watch_dag(connection: Connection, command: commands.ScalableTopicLookup) -> Coroutine[Any, Any, None]:
    return DagWatch(connection, command, command.session_id).start()


@handles(commands.ScalableTopicClose)
def close_dag_watch(connection: Connection, command: commands.ScalableTopicClose) -> None:
    if watch := connection.table(DagWatch).get(command.session_id):
        watch.end()


@handles(commands.WatchScalableTopics)
def watch_namespace(
    connection: Connection, command: commands.WatchScalableTopics
) -> Coroutine[Any, Any, None]:
    return NamespaceWatch(connection, command, command.watch_id).start()


@handles(commands.WatchScalableTopicsClose)
def close_namespace_watch(connection: Connection, command: commands.WatchScalableTopicsClose) -> None:
    if watch := connection.table(NamespaceWatch).get(command.watch_id):
        watch.end()
