"""Give the input of `produce` and `messages import` the schemas of its topic."""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import cache, cached_property
from typing import NamedTuple

from scalable.cli.invocation import Invocation
from scalable.client import ConnectionLost
from scalable.client.schemas import copy_history, register_copied_schema
from scalable.domain.errors import (
    ScalableError,
    SchemaInvalid,
    SchemaNotFound,
    ValueUndecodable,
    ValueUnencodable,
)
from scalable.domain.names import TopicName
from scalable.domain.schemas import Schema, SchemaType
from scalable.wire.files.messages import BadInput, InputMessage, SchemaSource
from scalable.wire.records.batch import Record
from scalable.wire.records.header import MAX_UNCOMPRESSED_BYTES
from scalable.wire.rest.schemas import SchemaHistory, SchemaInfo
from scalable.wire.schemas.values import (
    build_encoder,
    build_formatter,
    format_definition,
    parse_schema,
    read_schema,
)


class ExportedVersion(NamedTuple):
    """The definition of a schema version in an export."""

    schema: Schema
    is_deleted: bool


class TargetSchemas:
    """The schemas of the topic that receives the input."""

    def __init__(self, invocation: Invocation, topic: TopicName) -> None:
        self._invocation = invocation
        self._topic = topic

        # Both are keyed by a version number of the exported topic.
        self._exported: dict[int, ExportedVersion] = {}
        self._target_versions: dict[int, int] = {}

        self._checked_history: SchemaHistory | None = None

        self._get_copy = cache(self._copy)
        self._schemas: dict[int, SchemaInfo] = {}
        self._get_encoder = cache(lambda version: build_encoder(read_schema(self._get_schema(version))))

    def _fetch(self, version: int | None) -> SchemaInfo:
        with self._invocation.admin() as admin:
            return admin.get_schema(self._topic, version)

    def _get_schema(self, version: int) -> SchemaInfo:
        if version not in self._schemas:
            self._schemas[version] = self._fetch(version)
        return self._schemas[version]

    def require(self, version: int) -> None:
        """Raise SchemaNotFound unless the topic has this version."""
        self._get_schema(version)

    def find(self, version: int | None) -> Schema | None:
        """Return a version, or else the latest one if the topic has any."""
        version = self._latest_version if version is None else version
        return None if version is None else read_schema(self._get_schema(version))

    @cached_property
    def _latest_version(self) -> int | None:
        with suppress(SchemaNotFound):
            latest = self._fetch(None)
            self._schemas[latest["version"]] = latest
            return latest["version"]
        return None

    def encode(self, messages: Iterable[InputMessage]) -> Iterator[InputMessage]:
        """Encode the values that a person has written, with their own schema version or else the latest."""
        latest_version = self._latest_version  # Before an export adds its own versions.

        for message in messages:
            version = latest_version if message.schema_version is None else message.schema_version
            if version is not None and not message.is_encoded and message.record.value is not None:
                message.record = self._encode(message, version)
                message.schema_version = version
            yield message

    def check(self, messages: Iterable[InputMessage], version: int | None) -> Iterator[InputMessage]:
        """Pass on the messages that `encode` would accept, unchanged and without registering a schema.

        An exported message with its own version is not checked, because the topic may not have that yet.
        """
        version = self._latest_version if version is None else version

        for message in messages:
            if source := message.schema_source:
                self._checked_history = source.history or self._checked_history
            is_typed = message.schema_version is None and not message.is_encoded
            if version is not None and is_typed and message.record.value is not None:
                self._encode(message, version)
            yield message

    def format_stored(self, message: InputMessage) -> str | None:
        """Return the value of a message from `check` as its schema would store it, or None if unknown."""
        if message.record.value is None or (message.is_encoded and message.schema_version is None):
            return None

        with suppress(SchemaInvalid, SchemaNotFound, ValueUndecodable, ValueUnencodable):
            schema = self._find_stated(message)
            if schema is not None and schema.type is not SchemaType.NONE:
                record = message.record if message.is_encoded else build_encoder(schema)(message.record)
                return build_formatter(schema, max_bytes=MAX_UNCOMPRESSED_BYTES)(record)
        return None

    def _find_stated(self, message: InputMessage) -> Schema | None:
        if message.schema_version is None:
            return self.find(None)

        for exported in self._checked_history["versions"] if self._checked_history else []:
            if exported["version"] == message.schema_version:
                return read_schema(exported)
        # With a source, the number is that of another topic.
        return None if message.schema_source else self.find(message.schema_version)

    def _encode(self, message: InputMessage, version: int) -> Record:
        try:
            return self._get_encoder(version)(message.record)
        except ValueUnencodable as error:
            problem = f"does not match schema version {version}: {error.problem}"
            raise BadInput(message.line, problem, message.unit) from error

    def renumber(self, messages: Iterable[InputMessage]) -> Iterator[InputMessage]:
        """Give each exported message the version that its schema has in this topic."""
        for message in messages:
            if message.schema_version is not None or message.schema_source:
                try:
                    message.schema_version = self._renumber(message.schema_version, message.schema_source)
                except (ScalableError, ConnectionLost) as error:
                    problem = f"needs schema version {message.schema_version}: {error}"
                    raise BadInput(message.line, problem, message.unit) from error
            yield message

    def _renumber(self, version: int | None, source: SchemaSource | None) -> int | None:
        """If the input has no definition of the schema, the message keeps its version number."""
        if source and source.history:
            self._import(source.history)
        if version is None:
            return None

        topic = TopicName.resolve(source.topic) if source and source.topic else self._topic
        if topic != self._topic:
            return self._get_copy(topic, version)

        if source and (definition := source.definition):
            schema = parse_schema(definition.type, definition.data, definition.properties)
            self._exported[version] = ExportedVersion(schema, is_deleted=False)
            self._target_versions.pop(version, None)

        if version not in self._target_versions:
            if exported := self._exported.get(version):
                self._target_versions[version] = self._register(exported.schema, exported.is_deleted)
            else:
                self._target_versions[version] = self._fetch(version)["version"]
        return self._target_versions[version]

    def _copy(self, source: TopicName, version: int) -> int:
        """Register a version of another topic. `consume` prints the name of its topic, but no schemas."""
        with self._invocation.admin() as admin:
            return self._register(read_schema(admin.get_schema(source, version)), is_deleted=False)

    def _import(self, history: SchemaHistory) -> None:
        """Copy an export's schema history if this topic has none, and record the versions that both have."""
        versions = history["versions"]
        self._exported = {
            version["version"]: ExportedVersion(read_schema(version), version["deleted"])
            for version in versions
        }

        with self._invocation.admin() as admin:
            is_new = not admin.get_schema_history(self._topic)["versions"]
            is_copied = is_new and copy_history(admin, self._topic, history)
            stored_versions = admin.get_schema_history(self._topic)["versions"]

        self._target_versions = {
            exported["version"]: stored["version"]
            for exported, stored in zip(versions, stored_versions, strict=False)
            if is_copied or read_schema(exported) == read_schema(stored)
        }

    @cached_property
    def _has_own_schema(self) -> bool:
        with self._invocation.admin() as admin:
            return bool(admin.list_schemas(self._topic, limit=1))

    def _register(self, schema: Schema, is_deleted: bool) -> int:
        try:
            return self._add(schema, is_deleted)
        except SchemaInvalid as error:  # An older release has exported it. Its messages are still copied.
            return self._add(Schema.invalid(error.problem), is_deleted=True)

    def _add(self, schema: Schema, is_deleted: bool) -> int:
        definition = format_definition(schema)
        with self._invocation.admin() as admin:
            if self._has_own_schema:
                return register_copied_schema(admin, self._topic, schema)
            return admin.register_schema(
                self._topic, schema.type.name, definition, properties=schema.properties, deleted=is_deleted
            )
