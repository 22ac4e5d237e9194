"""Give the input of `produce` and `messages import` the schemas of its topic."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import cache, cached_property

from scalable.cli.input_formats import BadLine, InputMessage, PrintedMessage
from scalable.cli.invocation import Invocation
from scalable.client.schemas import copy_history, register_copied_schema
from scalable.domain.errors import SchemaInvalid, SchemaNotFound, ValueUnencodable
from scalable.domain.names import TopicName
from scalable.domain.schemas import Schema
from scalable.wire.rest import SchemaHistory, SchemaInfo
from scalable.wire.schemas import build_encoder, format_definition, parse_schema, read_schema


class TargetSchemas:
    """The schemas of the topic that receives the input."""

    def __init__(self, invocation: Invocation, topic: TopicName) -> None:
        self._invocation, self._topic = invocation, topic
        self._exported: dict[int, tuple[Schema, bool]] = {}
        self._versions: dict[int, int] = {}
        self._get_copy = cache(self._copy)
        self._get_schema = cache(self._fetch)
        self._get_encoder = cache(lambda version: build_encoder(read_schema(self._get_schema(version))))

    def _fetch(self, version: int | None) -> SchemaInfo:
        with self._invocation.admin() as admin:
            return admin.get_schema(self._topic, version)

    def encode(self, messages: Iterable[InputMessage]) -> Iterator[InputMessage]:
        """Encode the values that a person has written, with their own schema version or else the latest."""
        latest = None
        with suppress(SchemaNotFound):
            latest = self._get_schema(None)["version"]

        for message in messages:
            version = latest if message.schema_version is None else message.schema_version
            if version is None or message.is_encoded or message.record.value is None:
                yield message
                continue

            try:
                record = self._get_encoder(message.schema_version)(message.record)
            except ValueUnencodable as error:
                problem = f"does not match schema version {version}: {error.problem}"
                raise BadLine(
                    message.line, f"{problem}. To send it unchanged, pass --raw", message.unit
                ) from error
            yield message._replace(record=record, schema_version=version)

    def renumber(self, message: PrintedMessage) -> int | None:
        """Return the topic's version for an exported message. Without a definition, it keeps its number."""
        version = message.schema_version
        if history := message.schema_history:
            self._import(history)
        if version is None:
            return None

        if message.topic and (source := TopicName.resolve(message.topic)) != self._topic:
            return self._get_copy(source, version)

        if single := message.schema:
            self._exported[version] = parse_schema(single.type, single.data, single.properties), False
            self._versions.pop(version, None)

        if version not in self._versions:
            exported = self._exported.get(version)
            self._versions[version] = (
                self._register(*exported) if exported else self._fetch(version)["version"]
            )
        return self._versions[version]

    def _copy(self, source: TopicName, version: int) -> int:
        """The output of `consume` has no definitions, but it names its topic."""
        with self._invocation.admin() as admin:
            return self._register(read_schema(admin.get_schema(source, version)), is_deleted=False)

    def _import(self, history: SchemaHistory) -> None:
        versions = history["versions"]
        self._exported = {each["version"]: (read_schema(each), each["deleted"]) for each in versions}

        with self._invocation.admin() as admin:
            is_new = not admin.get_schema_history(self._topic)["versions"]
            is_copied = is_new and copy_history(admin, self._topic, history)
            stored = admin.get_schema_history(self._topic)["versions"]

        pairs = zip(versions, stored, strict=False)
        self._versions = {
            old["version"]: new["version"]
            for old, new in pairs
            if is_copied or read_schema(old) == read_schema(new)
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
        arguments = self._topic, schema.type.name, format_definition(schema)
        with self._invocation.admin() as admin:
            if self._has_own_schema:
                return register_copied_schema(admin, self._topic, schema)
            return admin.register_schema(*arguments, properties=schema.properties, deleted=is_deleted)
