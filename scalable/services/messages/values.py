"""Find the schemas of browsed messages, and have a child process decode their values."""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import astuple
from functools import lru_cache, partial

import msgspec

from scalable.domain.access import Permission, Scope, Subject
from scalable.domain.errors import InvalidName, SchemaNotFound, TopicNotFound
from scalable.domain.names import TopicName
from scalable.domain.schemas import Schema
from scalable.services import schemas
from scalable.services.access import authorization
from scalable.services.messages.decoder import (
    GZIP_MAGIC,
    MAX_CACHED_SCHEMAS,
    NOT_ENCODED,
    TOO_COSTLY,
    DecodedValue,
    SchemaKey,
    ValueDecoder,
    schema_key,
)
from scalable.storage.pulsar.catalog import release_connection
from scalable.utils.limited_process import LimitedProcess, LimitExceeded, cpu_time
from scalable.wire.json_messages import MAX_PAGE_BYTES
from scalable.wire.records.batch import Record
from scalable.wire.records.header import BatchAttributes

PAGE_CPU_SECONDS = 1.0


def read_schema(name: TopicName, subject: Subject | None, key: SchemaKey) -> Schema | DecodedValue:
    """A dead letter has a schema of its original topic, which applies if the subject may look that up."""
    origin, version = key
    try:
        if not origin:
            return schemas.get_schema(topic=name, version=version).schema
        with suppress(InvalidName, TopicNotFound):  # Any producer can name any origin.
            if _may_look_up(subject, topic := TopicName.resolve(origin)):
                return schemas.get_schema(topic=topic, version=version).schema
    except SchemaNotFound as error:
        if version is not None:
            return DecodedValue(problem=error.reason)
    finally:
        release_connection()
    return NOT_ENCODED


def _may_look_up(subject: Subject | None, topic: TopicName) -> bool:
    return subject is not None and authorization.has_permission(
        subject=subject, permission=Permission.LOOKUP, scope=Scope(*astuple(topic))
    )


def decode_values(
    *, name: TopicName, subject: Subject, messages: Iterable[tuple[Record, BatchAttributes]]
) -> Iterator[DecodedValue]:
    """Decode the values of one page. The result is empty for a null, encrypted or plain value."""
    get_schema = lru_cache(MAX_CACHED_SCHEMAS)(partial(read_schema, name, subject))
    deadline, remaining_bytes = cpu_time() + PAGE_CPU_SECONDS, MAX_PAGE_BYTES
    with LimitedProcess(ValueDecoder, get_schema) as decoder:
        for record, attributes in messages:
            key = schema_key(record, attributes)
            if record.value is None or record.is_encrypted:
                yield NOT_ENCODED
            elif cpu_time() > deadline or remaining_bytes <= 0:
                yield DecodedValue(problem="The page is too large to decode. Request fewer messages.")
            elif get_schema(key) is NOT_ENCODED and not record.value.startswith(GZIP_MAGIC):
                yield NOT_ENCODED
            else:
                try:
                    decoded = decoder.call(record.value, key)
                except LimitExceeded:
                    decoded = TOO_COSTLY
                remaining_bytes -= len(msgspec.json.encode(decoded.text))
                yield decoded
