"""Register and return the schemas of Pulsar's clients."""

from scalable.api.binary.connection import Connection
from scalable.api.binary.handlers import handles
from scalable.api.binary.names import parse_topic
from scalable.api.binary.topics import authorize, topic_scope
from scalable.domain.access import Permission
from scalable.domain.errors import FeatureUnsupported
from scalable.domain.names import TopicName
from scalable.domain.schemas import Schema, SchemaType, parse_type
from scalable.node.runtime import node
from scalable.pulsar.protocol import commands
from scalable.pulsar.protocol.records import SCHEMA_VERSION_BYTES
from scalable.services.schemas import registry

AUTO_CONSUME = 21


def _parse(schema: commands.Schema) -> Schema | None:
    """Return None for plain bytes, or for a client that takes any schema."""
    if schema.type <= SchemaType.NONE or schema.type == AUTO_CONSUME:
        return None
    if schema.type == SchemaType.EXTERNAL:
        raise FeatureUnsupported(feature="external schema registries", remedy="Use a built-in schema type.")

    properties = {pair.key: pair.value for pair in schema.properties}
    return Schema(parse_type(schema.type), schema.schema_data, properties)


async def admit_consumer(connection: Connection, topic: TopicName, command: commands.Subscribe) -> None:
    """Check an authorized consumer's schema before it can create a subscription or take over any keys."""
    if (schema := _parse(command.schema)) is None:
        return

    await node.coalesced.call(
        registry.admit_consumer,
        topic=topic,
        schema=schema,
        role=connection.subject.role,
        may_register=command.durable,
    )


async def register(connection: Connection, topic: TopicName, schema: commands.Schema) -> bytes:
    """Return the version of a producer's schema, which is empty for plain bytes."""
    if (parsed := _parse(schema)) is None:
        return b""

    version = await node.call(
        registry.register_schema, topic=topic, schema=parsed, role=connection.subject.role
    )
    return version.to_bytes(SCHEMA_VERSION_BYTES)


@handles(commands.GetOrCreateSchema)
async def get_or_create_schema(connection: Connection, command: commands.GetOrCreateSchema) -> None:
    topic = parse_topic(command.topic).topic
    await authorize(connection, Permission.PRODUCE, topic_scope(topic))
    version = await register(connection, topic, command.schema)
    connection.send(commands.GetOrCreateSchemaResponse(request_id=command.request_id, schema_version=version))


@handles(commands.GetSchema)
async def get_schema(connection: Connection, command: commands.GetSchema) -> None:
    topic = parse_topic(command.topic).topic
    await authorize(connection, Permission.LOOKUP, topic_scope(topic))

    requested_version = None
    if command.schema_version:
        requested_version = int.from_bytes(command.schema_version[:SCHEMA_VERSION_BYTES])
    stored = await node.call(registry.get_schema, topic=topic, version=requested_version)

    properties = [commands.KeyValue(key=key, value=value) for key, value in stored.schema.properties.items()]
    schema = commands.Schema(
        name=topic.name, type=stored.schema.type, schema_data=stored.schema.data, properties=properties
    )
    version = stored.version.to_bytes(SCHEMA_VERSION_BYTES)
    connection.send(
        commands.GetSchemaResponse(request_id=command.request_id, schema=schema, schema_version=version)
    )
