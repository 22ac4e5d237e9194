"""Store the schema versions of topics. The server never checks a message against its schema."""

from django.db import transaction

from scalable.domain import schemas as rules
from scalable.domain.errors import SchemaIncompatible, SchemaNotFound
from scalable.domain.names import TopicName
from scalable.domain.schemas import MAX_VERSIONS, Schema, SchemaVersion
from scalable.metadata import schemas, topics
from scalable.metadata.subscriptions import get_incarnation
from scalable.services import audit


def register_schema(*, topic: TopicName, schema: Schema, role: str) -> int:
    """Return the version of a schema, and add it if it is new.

    Raises TopicNotFound, SchemaInvalid, SchemaIncompatible or SchemaLimitExceeded.
    """
    rules.validate(schema)
    incarnation = get_incarnation(topic)
    if (version := schemas.find_version(incarnation, schema)) is not None:
        return version
    with transaction.atomic():
        topics.lock_row(incarnation)
        if (version := schemas.find_version(incarnation, schema)) is not None:
            return version
        _check_compatible(incarnation, schema)
        return _add(topic, incarnation, schema, role=role)


def _check_compatible(incarnation: int, schema: Schema) -> None:
    latest = schemas.find(incarnation, None)
    rules.check_compatible(schema, latest.schema if latest else None)


def _add(topic: TopicName, incarnation: int, schema: Schema, *, role: str, deleted: bool = False) -> int:
    usage = schemas.usage(incarnation, topic.tenant)
    rules.check_room(topic, schema, usage)
    version = usage.versions
    schemas.insert(incarnation, version, schema, deleted=deleted)
    audit.record("schema.register", topic, actor=role, after={"version": version, "type": schema.type.name})
    return version


def is_compatible(*, topic: TopicName, schema: Schema) -> bool:
    """Return whether a schema may follow the topic's latest one. Raises TopicNotFound or SchemaInvalid."""
    rules.validate(schema)
    try:
        _check_compatible(get_incarnation(topic), schema)
    except SchemaIncompatible:
        return False
    return True


def get_schema(*, topic: TopicName, version: int | None = None) -> SchemaVersion:
    """Return the latest version, or a given one even if it is deleted.

    Raises TopicNotFound or SchemaNotFound.
    """
    incarnation = get_incarnation(topic)
    found = schemas.find(incarnation, version) if version is None or 0 <= version < MAX_VERSIONS else None
    if found is None:
        raise SchemaNotFound(topic=str(topic), wanted="schema" if version is None else f"schema {version}")
    return found


def get_version(*, topic: TopicName, schema: Schema) -> int:
    """Return the version of a schema. Raises TopicNotFound or SchemaNotFound."""
    version = schemas.find_version(get_incarnation(topic), schema)
    if version is None:
        raise SchemaNotFound(topic=str(topic), wanted="such schema")
    return version


def list_schemas(*, topic: TopicName, limit: int, offset: int = 0) -> list[SchemaVersion]:
    """Return the versions that are not deleted, oldest first. Raises TopicNotFound."""
    return schemas.page(get_incarnation(topic), limit=limit, offset=offset)


def delete_schemas(*, topic: TopicName) -> int:
    """Delete all versions, so that the next schema may have any type. Return the last version.

    Raises TopicNotFound or SchemaNotFound.
    """
    with transaction.atomic():
        incarnation = topics.lock(topic).incarnation
        latest = get_schema(topic=topic)
        schemas.mark_deleted(incarnation)
        audit.record("schema.delete", topic, before={"version": latest.version})
    return latest.version
