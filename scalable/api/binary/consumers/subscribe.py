"""Choose the consumer for a SUBSCRIBE, and pass the later commands to it."""

from scalable.api.binary.connection import Connection
from scalable.api.binary.consumers.base import Consumer, Continuation
from scalable.api.binary.consumers.classic import KeySharedConsumer, SharedConsumer
from scalable.api.binary.consumers.commit_order import Reader, SoleConsumer
from scalable.api.binary.consumers.queue import QueueConsumer
from scalable.api.binary.consumers.segment import SegmentConsumer
from scalable.api.binary.handlers import handles
from scalable.api.binary.names import Target, parse_topic
from scalable.domain.errors import ConsumerClosed, FeatureUnsupported, ScalableError
from scalable.metadata import dead_letters
from scalable.node.runtime import node
from scalable.pulsar.protocol import commands

CLASSIC_CONSUMERS: dict[int, type[Consumer]] = {
    commands.SubType.EXCLUSIVE: SoleConsumer,
    commands.SubType.FAILOVER: SoleConsumer,
    commands.SubType.SHARED: SharedConsumer,
    commands.SubType.KEY_SHARED: KeySharedConsumer,
}


def _choose(command: commands.Subscribe, target: Target) -> type[Consumer]:
    """Return the class that serves a SUBSCRIBE. Raises FeatureUnsupported for an unknown type.

    A classic client subscribes to the whole topic, and Apache's V5 client to one segment at a time.
    """
    if not command.durable:
        return Reader

    if target.segment_id is None:
        if command.sub_type not in CLASSIC_CONSUMERS:
            raise FeatureUnsupported(
                feature=f"subscriptions of type {command.sub_type}", remedy="Use another."
            )
        return CLASSIC_CONSUMERS[command.sub_type]

    return QueueConsumer if command.sub_type == commands.SubType.SHARED else SegmentConsumer


@handles(commands.Subscribe)
def subscribe(connection: Connection, command: commands.Subscribe) -> Continuation:
    target = parse_topic(command.topic)
    consumer_class = _choose(command, target)
    consumer = consumer_class(connection, command, target)

    table = connection.table(Consumer)
    previous = table.get(command.consumer_id)
    table[command.consumer_id] = consumer
    return consumer.subscribe(previous)


def find_consumer(connection: Connection, consumer_id: int) -> Consumer | None:
    """Return an open consumer. A command can arrive just after the node has closed it."""
    consumer = connection.table(Consumer).get(consumer_id)
    return consumer if consumer is not None and consumer.is_active else None


def require_consumer(connection: Connection, consumer_id: int) -> Consumer:
    if consumer := find_consumer(connection, consumer_id):
        return consumer
    raise ConsumerClosed(consumer_id=consumer_id)


@handles(commands.Flow)
def flow(connection: Connection, command: commands.Flow) -> None:
    if consumer := find_consumer(connection, command.consumer_id):
        consumer.grant(command.message_permits)


@handles(commands.Ack)
def acknowledge(connection: Connection, command: commands.Ack) -> Continuation:
    """Apply an ACK. If it has a request id, respond once it is stored."""
    if command.HasField("request_id"):
        storing = require_consumer(connection, command.consumer_id).acknowledge(command)
        return _confirm(connection, command, storing)

    consumer = find_consumer(connection, command.consumer_id)
    try:
        return None if consumer is None else consumer.acknowledge(command)
    except ScalableError as error:  # There is no response, and the connection's other consumers may go on.
        require_consumer(connection, command.consumer_id).fail(error)
        return None


async def _confirm(connection: Connection, command: commands.Ack, storing: Continuation) -> None:
    if storing is not None:
        await storing
    connection.send(
        commands.AckResponse(
            consumer_id=command.consumer_id,
            request_id=command.request_id,
            txnid_least_bits=command.txnid_least_bits,
            txnid_most_bits=command.txnid_most_bits,
        )
    )


@handles(commands.Redeliver)
def redeliver(connection: Connection, command: commands.Redeliver) -> None:
    if consumer := find_consumer(connection, command.consumer_id):
        if command.HasField("consumer_epoch"):
            consumer.epoch = command.consumer_epoch
        consumer.redeliver(
            [(message_id.ledger_id, message_id.entry_id) for message_id in command.message_ids]
        )


@handles(commands.CloseConsumer)
def close(connection: Connection, command: commands.CloseConsumer) -> Continuation:
    return _close(connection, command, connection.table(Consumer).get(command.consumer_id))


async def _close(connection: Connection, command: commands.CloseConsumer, consumer: Consumer | None) -> None:
    if consumer is not None:
        await consumer.close()
    connection.send(commands.Success(request_id=command.request_id))


@handles(commands.Unsubscribe)
async def unsubscribe(connection: Connection, command: commands.Unsubscribe) -> None:
    consumer = require_consumer(connection, command.consumer_id)

    # Go's pattern consumer unsubscribes from each topic that is no longer listed, such as one that has been
    # declared a dead-letter topic. Its request looks like the application's.
    may_be_unintended = connection.is_go and consumer.command.durable and not command.force
    if may_be_unintended and await node.call(dead_letters.is_declared, consumer.topic):
        raise FeatureUnsupported(
            feature="the Go client's Unsubscribe on a dead-letter topic",
            remedy="Call UnsubscribeForce, or delete the subscription over REST.",
        )

    await consumer.unsubscribe(force=command.force)
    connection.send(commands.Success(request_id=command.request_id))
