"""Tell clients which topics exist, and which node to connect to."""

from contextlib import suppress

from scalable.api.binary.connection import Connection
from scalable.api.binary.handlers import handles
from scalable.api.binary.names import CLASSIC_SCHEME, parse_topic
from scalable.api.binary.patterns import TopicPattern
from scalable.api.binary.topics import authorize, find_topic, remember_lookup, topic_scope
from scalable.domain.access import Permission, Scope
from scalable.domain.errors import FeatureUnsupported, InvalidName
from scalable.domain.names import NamespaceName
from scalable.domain.partitions import COORDINATOR_PARTITION, COORDINATORS_TOPIC
from scalable.metadata.controller import BinaryUrls
from scalable.node.connections import Credentials, connection_registry
from scalable.node.listeners import (
    choose_listener,
    find_listener,
    find_segment_listeners,
    reject_listener_name,
)
from scalable.node.runtime import node
from scalable.pulsar.protocol import commands
from scalable.services.topics import watch


@handles(commands.PartitionedMetadata)
async def count_partitions(connection: Connection, command: commands.PartitionedMetadata) -> None:
    if command.topic == COORDINATORS_TOPIC:
        partitions = 1
    else:
        partitions = 0
        target = parse_topic(command.topic)
        if command.metadata_auto_creation_enabled and target.segment_id is None:
            await authorize(connection, Permission.LOOKUP, topic_scope(target.topic))
            await node.call(watch.expect_client, name=target.topic, is_classic=target.is_classic)
        else:
            await find_topic(connection, target.topic, Permission.LOOKUP, create=False)

    connection.send(
        commands.PartitionedMetadataResponse(
            request_id=command.request_id, partitions=partitions, failed=False
        )
    )


@handles(commands.Lookup)
async def look_up(connection: Connection, command: commands.Lookup) -> None:
    reject_listener_name(command.advertised_listener_name)
    if command.topic == COORDINATOR_PARTITION or _is_pattern(command.topic):
        urls = node.binary_urls
    else:
        urls = await _find_urls(connection, command)

    response = commands.LookupResponse(
        request_id=command.request_id,
        response=commands.LookupType.CONNECT,
        authoritative=True,
        # The C++ client requires the plain URL, even if it uses the other.
        broker_service_url=urls.plain or urls.tls,
    )
    if urls.tls:
        response.broker_service_url_tls = urls.tls
    connection.send(response)


async def _find_urls(connection: Connection, command: commands.Lookup) -> BinaryUrls:
    """Return the listener of a segment's node or of a classic topic's leader, and otherwise this node's."""
    target = parse_topic(command.topic)
    topic = target.topic
    await authorize(connection, Permission.LOOKUP, topic_scope(topic))

    listener = None
    if target.segment_id is not None:
        segment_listeners = await node.coalesced.call(find_segment_listeners, topic)
        listener = segment_listeners.get(target.segment_id)
    elif target.is_classic:
        listener = await node.call(find_listener, topic)
    else:  # A watch follows, which can be refused only by dropping the connection.
        connection_registry.require_room(
            Credentials(connection.subject, Permission.LOOKUP, topic_scope(topic))
        )
        remember_lookup(connection, topic, command.request_id)

    return choose_listener(listener, needs_tls=connection.is_encrypted)


def _is_pattern(text: str) -> bool:
    """Java looks up a pattern as if it were a topic, before it watches it. Any node can serve the watch."""
    try:
        parse_topic(text)
    except InvalidName:
        return text.startswith(CLASSIC_SCHEME)
    return False


@handles(commands.GetTopicsOfNamespace)
async def list_topics(connection: Connection, command: commands.GetTopicsOfNamespace) -> None:
    """List the topics to which the client applies its pattern.

    Only Java's client sends the pattern, so no other can ask for a dead-letter topic.
    """
    name = NamespaceName.parse(command.namespace)
    await authorize(connection, Permission.LOOKUP, Scope(name.tenant, name.namespace))

    topics: list[str] = []
    if command.mode != commands.TopicsMode.NON_PERSISTENT:
        listing = await node.call(watch.topic_list, tenant=name.tenant, namespace=name.namespace, filters={})
        paths = [f"{name}/{topic}" for topic in listing.topics.keys() - listing.dead_letter_topics]

        dead_letter_paths = [f"{name}/{topic}" for topic in listing.dead_letter_topics]
        if dead_letter_paths and command.topics_pattern:
            with suppress(FeatureUnsupported):  # The client can still apply it to the other topics.
                pattern = TopicPattern(command.topics_pattern)
                paths += await pattern.select_dead_letter_topics(dead_letter_paths)
        topics = sorted(CLASSIC_SCHEME + path for path in paths)

    connection.send(commands.GetTopicsOfNamespaceResponse(request_id=command.request_id, topics=topics))


@handles(commands.ConsumerStats)
def consumer_stats(connection: Connection, command: commands.ConsumerStats) -> None:
    raise FeatureUnsupported(feature="consumer statistics", remedy="Read the topic's statistics over REST.")
