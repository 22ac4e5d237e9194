"""Find the schemas of messages, and have a child process decode or encode their values."""

import gzip
import zlib
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import astuple
from functools import lru_cache

import msgspec
from msgspec.structs import replace

from scalable.domain.access import SYSTEM_ROLE, Permission, Scope, Subject
from scalable.domain.errors import (
    BatchInvalid,
    SchemaNotFound,
    StoredBatchLost,
    TopicNotFound,
    ValueUnencodable,
)
from scalable.domain.names import TopicName
from scalable.domain.schemas import PRUNED, Schema, SchemaVersion
from scalable.domain.subscriptions import dead_letters
from scalable.metadata.schemas import find_version_at
from scalable.metadata.subscriptions import get_incarnation
from scalable.services.access import authorization
from scalable.services.messages.decoder import (
    GZIP_MAGIC,
    MAX_CACHED_SCHEMAS,
    NOT_ENCODED,
    TEXT_SCHEMAS,
    TOO_COSTLY,
    DecodedValue,
    Original,
    ReadSchema,
    SchemaKey,
    ValueDecoder,
    ValueEncoder,
    is_gzip,
    schema_key,
)
from scalable.services.messages.publish import NewMessage
from scalable.services.schemas import registry
from scalable.storage.pulsar import payloads
from scalable.storage.pulsar.catalog import release_connection
from scalable.storage.registry import get_storage
from scalable.storage.types import SegmentKey
from scalable.utils.limited_process import MAX_CALL_CPU_SECONDS, LimitedProcess, LimitExceeded, cpu_time
from scalable.wire.json_messages import MAX_PAGE_BYTES
from scalable.wire.records.batch import Record, decode_batch
from scalable.wire.records.header import BatchAttributes, decode_header

PAGE_CPU_SECONDS = 1.0


class WriterSchemas:
    """Finds the schemas with which a topic's values were written, during one request.

    Any producer can claim that a message is a dead letter of any topic. That topic's schemas therefore apply
    only if it is in the same namespace and the subject may see them, or if it is the `origin` that the
    request names and the caller has authorized.
    """

    def __init__(self, name: TopicName, subject: Subject | None, *, origin: TopicName | None = None) -> None:
        self._name = name
        self._subject = subject
        self._origin = origin
        self.read = lru_cache(MAX_CACHED_SCHEMAS)(self._read)
        self._get_schema = lru_cache(MAX_CACHED_SCHEMAS)(registry.get_schema)
        self._read_batch = lru_cache(1)(_read_checksums)
        self._find_origin = lru_cache(MAX_CACHED_SCHEMAS)(self._authorize)
        self._numbers: dict[tuple[TopicName, int, TopicName], int | None] = {}

    def _read(self, key: SchemaKey) -> Schema | DecodedValue:
        try:
            topic, version = self._locate(key)
            return NOT_ENCODED if version is None else self._get_schema(topic=topic, version=version).schema
        except SchemaNotFound as error:
            return DecodedValue(problem=error.reason)
        finally:
            release_connection()

    def renumber(self, key: SchemaKey, target: TopicName) -> int | None:
        """Return the version for a copy in `target`, which gets the schema if it lacks it."""
        topic, version = self._locate(key)
        if version is None:
            return None

        cache_key = (topic, version, target)
        if cache_key not in self._numbers:
            self._numbers[cache_key] = version if topic == target else None
            with suppress(SchemaNotFound):  # A producer can state any version.
                schema = self._get_schema(topic=topic, version=version).schema
                if topic != target or schema == PRUNED:  # The target refuses a number that it has pruned.
                    role = self._subject.role if self._subject else SYSTEM_ROLE
                    self._numbers[cache_key] = registry.register_deleted_schema(
                        topic=target, schema=schema, role=role
                    )
        return self._numbers[cache_key]

    def _locate(self, key: SchemaKey) -> tuple[TopicName, int | None]:
        """Return the topic whose schemas apply to a message, and the version if there is one."""
        own_version, original = key
        if original is None:
            return self._name, own_version

        incarnation = self._find_origin(original.topic, Permission.LOOKUP)
        if incarnation is None:
            return self._name, own_version if original.version is None else None
        if original.version is not None:
            return original.topic, original.version

        if (version := self._find_stored_version(original)) is not None:
            return original.topic, version
        if own_version is not None:
            return self._name, own_version
        return original.topic, find_version_at(incarnation, original.stored_at_ms)

    def _find_stored_version(self, original: Original) -> int | None:
        """Return the schema version of a dead letter's original, if that is still stored."""
        # Comparing checksums needs the read permission, because it would confirm a guess of the value.
        if original.position and (incarnation := self._find_origin(original.topic, Permission.READ)):
            version, checksums = self._read_batch(incarnation, *original.position)
            if original.checksum in checksums:
                return version
        return None

    def _authorize(self, topic: TopicName, permission: Permission) -> int | None:
        """Return the incarnation of an original topic, if it may be used and has ever had a schema."""
        if topic == self._origin or self._may_follow(topic, permission):
            with suppress(TopicNotFound, SchemaNotFound):
                self._get_schema(topic=topic, version=0)
                return get_incarnation(topic)
        return None

    def _may_follow(self, topic: TopicName, permission: Permission) -> bool:
        if self._subject is None or not dead_letters.may_follow(self._name, topic):
            return False
        scope = Scope(*astuple(topic))
        return authorization.has_permission(subject=self._subject, permission=permission, scope=scope)


def _read_checksums(incarnation: int, segment_id: int, offset: int) -> tuple[int | None, set[int]]:
    """Return the schema version of a batch and the checksums of its values, if it is still stored."""
    if batch := get_storage().find_batch(SegmentKey(incarnation, segment_id), offset=offset):
        with suppress(BatchInvalid, StoredBatchLost):
            entries = payloads.download([batch.location] if batch.location else [])
            payload = payloads.get_payload(segment_id, batch, entries)
            checksums = {zlib.crc32(record.value or b"") for record in decode_batch(payload)}
            return decode_header(payload).attributes.schema_version, checksums
    return None, set()


class PageDecoder(ExitStack):
    """Decodes the values of one page, which must end when the decoder `is_spent`."""

    def __init__(self, read_schema: ReadSchema) -> None:
        super().__init__()
        self._read_schema = read_schema
        self._process = self.enter_context(LimitedProcess(ValueDecoder, read_schema))
        self._cpu_seconds = PAGE_CPU_SECONDS
        self._size_bytes = MAX_PAGE_BYTES

    @property
    def is_spent(self) -> bool:
        return min(self._cpu_seconds, self._size_bytes) <= 0

    def decode(self, record: Record, attributes: BatchAttributes, stored_at_ms: int) -> DecodedValue:
        """The result is empty for a null, encrypted or plain value."""
        if record.value is None or record.is_encrypted:
            return NOT_ENCODED

        started_at = cpu_time()
        key = schema_key(record, attributes, stored_at_ms)
        decoded = NOT_ENCODED
        if self._read_schema(key) is not NOT_ENCODED or record.value.startswith(GZIP_MAGIC):
            release_connection()
            try:
                decoded = self._process.call(record, key)
            except LimitExceeded:
                decoded = TOO_COSTLY

        self._cpu_seconds -= cpu_time() - started_at
        self._size_bytes -= len(msgspec.json.encode(decoded.text))
        return decoded


class Encoder(ExitStack):
    """Encodes the values of one request with a topic's schemas. `get_schema` replaces the local registry."""

    def __init__(
        self, name: TopicName, get_schema: Callable[[int | None], SchemaVersion] | None = None
    ) -> None:
        super().__init__()
        self._get_schema = get_schema or (lambda version: registry.get_schema(topic=name, version=version))
        self._cpu_seconds = MAX_CALL_CPU_SECONDS
        self.find = lru_cache(MAX_CACHED_SCHEMAS)(self._find)
        self._process = self.enter_context(LimitedProcess(ValueEncoder, self.find))

    def _find(self, version: int | None) -> SchemaVersion | None:
        """Return the latest version if there is one, or the given one. Raises SchemaNotFound."""
        try:
            return self._get_schema(version)
        except SchemaNotFound:
            if version is None:
                return None
            raise

    def is_binary(self, version: int | None) -> bool:
        schema_version = self.find(version)
        return schema_version is not None and schema_version.schema.type not in TEXT_SCHEMAS

    def encode(self, message: NewMessage, *, original: Record | None = None) -> NewMessage:
        """Encode a value in JSON with the message's version, or else the latest. Raises ValueUnencodable.

        An edit keeps the compression of its `original`, and is refused if it would lose a hidden part of it.
        """
        record = message.record
        version = message.attributes.schema_version
        should_compress = original is not None and is_gzip(original.value) and not is_gzip(record.value)

        if record.value is not None:
            schema_version = self.find(version)
            if schema_version is not None:
                try:
                    record = self._call(record, version, original)
                except ValueUnencodable as error:
                    if original is None:
                        raise
                    used = f"the copy has the original's schema version, {schema_version.version}"
                    raise ValueUnencodable(problem=f"{error.problem} ({used})") from error
                version = schema_version.version

        if should_compress and record.value is not None:
            record = replace(record, value=gzip.compress(record.value, compresslevel=1))
        return message._replace(record=record).with_version(version)

    def _call(self, record: Record, version: int | None, original: Record | None) -> Record:
        result: Record | str = (
            "it takes too much time or memory. Send less at once, or use the CLI or the SDK"
        )
        if self._cpu_seconds > 0:
            release_connection()
            started_at = cpu_time()
            with suppress(LimitExceeded):
                result = self._process.call(record, version, original)
            self._cpu_seconds -= cpu_time() - started_at

        if isinstance(result, str):
            raise ValueUnencodable(problem=result)
        return result
