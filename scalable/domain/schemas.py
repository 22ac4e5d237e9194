"""Schemas, which describe the values of a topic's messages. The types are those of Apache Pulsar."""

import hashlib
import io
import json
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from enum import IntEnum, StrEnum

from scalable.domain.errors import SchemaInvalid, SchemaLimitExceeded
from scalable.domain.names import TopicName

MAX_SCHEMA_BYTES = 256 * 1024
MAX_VERSIONS = 1_000
MAX_VERSION_NUMBERS = 10_000
"""A pruned version keeps its number, but no longer counts towards `MAX_VERSIONS`."""
UNKNOWN_VERSION = MAX_VERSION_NUMBERS
"""No topic has this version. A copy whose schema is unknown states it, so that no other schema decodes it."""
MAX_TOPIC_BYTES = 4 * 1024 * 1024
MAX_TENANT_BYTES = 256 * 1024 * 1024
ROW_BYTES = 256
"""What a version occupies apart from its definition and properties."""
PROBLEM_PROPERTY = "scalable.problem"
_PROTO_FILE = re.compile(rb"\bsyntax ?= ?.proto|\bmessage \w+\s*\{")
_PROTO_PROBLEM = (
    "a .proto file must be compiled with protoc first. Pass the generated class to Serializer.protobuf, "
    "or to `schemas register --class`"
)


class SchemaType(IntEnum):
    """The numbers are those of Pulsar's binary protocol, and the names those of its REST API."""

    NONE = 0
    STRING = 1
    JSON = 2
    PROTOBUF = 3
    AVRO = 4
    BOOLEAN = 5
    INT8 = 6
    INT16 = 7
    INT32 = 8
    INT64 = 9
    FLOAT = 10
    DOUBLE = 11
    DATE = 12
    TIME = 13
    TIMESTAMP = 14
    KEY_VALUE = 15
    INSTANT = 16
    LOCAL_DATE = 17
    LOCAL_TIME = 18
    LOCAL_DATE_TIME = 19
    PROTOBUF_NATIVE = 20
    EXTERNAL = 22


DEFINED_IN_JSON = frozenset(
    {SchemaType.JSON, SchemaType.PROTOBUF, SchemaType.AVRO, SchemaType.PROTOBUF_NATIVE}
)


class Strategy(StrEnum):
    """Which new versions a topic accepts. The names are those of Pulsar's compatibility strategies."""

    ALWAYS_COMPATIBLE = "ALWAYS_COMPATIBLE"
    ALWAYS_INCOMPATIBLE = "ALWAYS_INCOMPATIBLE"
    BACKWARD = "BACKWARD"
    BACKWARD_TRANSITIVE = "BACKWARD_TRANSITIVE"
    FORWARD = "FORWARD"
    FORWARD_TRANSITIVE = "FORWARD_TRANSITIVE"
    FULL = "FULL"
    FULL_TRANSITIVE = "FULL_TRANSITIVE"
    UNDEFINED = "UNDEFINED"
    """Inherits the strategy of the namespace, or the default."""

    @property
    def is_backward(self) -> bool:
        """Whether a new schema must be able to read old values."""
        return self.startswith(("BACKWARD", "FULL"))

    @property
    def is_forward(self) -> bool:
        """Whether an old schema must be able to read new values."""
        return self.startswith(("FORWARD", "FULL"))

    @property
    def is_transitive(self) -> bool:
        """Whether all versions count, instead of only the latest."""
        return self.endswith("TRANSITIVE")

    def accepts_more_than(self, other: Strategy) -> bool:
        """Return whether this strategy accepts some new version that the other one refuses."""
        if self is Strategy.ALWAYS_INCOMPATIBLE:
            return False
        return (
            other is Strategy.ALWAYS_INCOMPATIBLE
            or (other.is_backward and not self.is_backward)
            or (other.is_forward and not self.is_forward)
            or (other.is_transitive and not self.is_transitive)
        )

    @property
    def for_consumers(self) -> Strategy:
        """The strategy that Pulsar applies to a consumer's schema."""
        needs_only_latest = self in {Strategy.FORWARD, Strategy.FORWARD_TRANSITIVE, Strategy.FULL}
        return Strategy.BACKWARD if needs_only_latest else self


DEFAULT_STRATEGY = Strategy.FULL


@dataclass(frozen=True, slots=True)
class Schema:
    """A type and its definition, such as an Avro schema in JSON. A primitive type has empty `data`."""

    type: SchemaType
    data: bytes = b""
    properties: Mapping[str, str] = field(default_factory=dict, hash=False)

    @classmethod
    def placeholder(cls, problem: str) -> Schema:
        """Return what stands for a definition that is invalid or gone. It is copied like any schema."""
        return cls(SchemaType.NONE, properties={PROBLEM_PROPERTY: problem.replace("\0", "")})

    @classmethod
    def invalid(cls, problem: str) -> Schema:
        return cls.placeholder(f"the definition is invalid: {problem}")

    @property
    def problem(self) -> str | None:
        """For a placeholder, why its values cannot be decoded."""
        return self.properties.get(PROBLEM_PROPERTY) if self.type is SchemaType.NONE else None

    @property
    def size_bytes(self) -> int:
        return ROW_BYTES + len(self.data) + len(json.dumps(dict(self.properties)))

    @property
    def digest(self) -> bytes:
        """Equal for equal schemas."""
        head = json.dumps([self.type, dict(self.properties)], sort_keys=True)
        return hashlib.sha256(head.encode() + self.data).digest()

    @property
    def content(self) -> object:
        """Equal for schemas that differ only in white space, or in properties that do not matter."""
        if self.type is SchemaType.KEY_VALUE:  # Its properties name the types of its parts.
            return self.digest
        with suppress(ValueError, RecursionError):
            return self.type, json.dumps(json.loads(self.data), sort_keys=True)
        return self.type, self.data


PRUNED = Schema.placeholder("the schema version was pruned")


@dataclass(frozen=True, slots=True)
class SchemaVersion:
    """A schema of a topic. Versions count from 0, and a number is never reused."""

    version: int
    schema: Schema
    created_at_ms: int
    is_deleted: bool = False


@dataclass(frozen=True, slots=True)
class Usage:
    """What the schemas of a topic and of its tenant occupy, including deleted versions.

    Pruned versions count only in `numbers` and `tenant_bytes`.
    """

    numbers: int
    versions: int
    topic_bytes: int
    tenant_bytes: int


def split_pair(pair: Schema) -> Iterator[Schema]:
    """Yield the schemas of the key and of the value. Each definition follows its length."""
    data = io.BytesIO(pair.data)
    for part in ("key", "value"):
        type_name = pair.properties.get(f"{part}.schema.type", "")
        length = int.from_bytes(data.read(4), signed=True)
        yield Schema(SchemaType.__members__.get(type_name, SchemaType.NONE), data.read(max(0, length)))


def split_parts(data: bytes) -> tuple[bytes | None, bytes | None]:
    """Return the key and the value of a pair. Each follows its length, or is null. Raises ValueError."""
    source = io.BytesIO(data)
    key = _read_part(source)
    value = _read_part(source)

    if join_parts(key, value) != data:
        raise ValueError("it is not a key and a value, each after its length")
    return key, value


def _read_part(source: io.BytesIO) -> bytes | None:
    length = int.from_bytes(source.read(4), signed=True)
    return None if length < 0 else source.read(length)


def join_parts(*parts: bytes | None) -> bytes:
    """Put each part after its length, which is -1 for a null part."""
    pieces = []
    for part in parts:
        length = -1 if part is None else len(part)
        pieces.append(length.to_bytes(4, signed=True))
        pieces.append(part or b"")
    return b"".join(pieces)


def parse_type(name_or_number: str | int) -> SchemaType:
    """Return a type by its name or number, or raise SchemaInvalid."""
    for kind in SchemaType:
        if name_or_number in (kind.name, kind.value):
            return kind
    raise SchemaInvalid(problem=f"the type must be one of {', '.join(SchemaType.__members__)}")


def check_storable(schema: Schema) -> None:
    """Raise SchemaInvalid if a schema cannot be stored."""
    if schema.size_bytes > MAX_SCHEMA_BYTES:
        raise SchemaInvalid(problem=f"it is larger than {MAX_SCHEMA_BYTES} bytes")
    if any("\0" in text for pair in schema.properties.items() for text in pair):
        raise SchemaInvalid(problem="a property contains a NUL character")


def validate(schema: Schema) -> None:
    """Raise SchemaInvalid for the faults that need no library to find."""
    check_storable(schema)
    if schema.type in DEFINED_IN_JSON:
        try:
            json.loads(schema.data)
        except (ValueError, RecursionError) as error:
            if _PROTO_FILE.search(schema.data):
                raise SchemaInvalid(problem=_PROTO_PROBLEM) from error
            raise SchemaInvalid(problem=f"the definition is not JSON: {error}") from error


def check_room(topic: TopicName, schema: Schema, usage: Usage) -> None:
    """Raise SchemaLimitExceeded if a topic cannot have one more version."""
    if usage.numbers >= MAX_VERSION_NUMBERS:
        limit = f"{MAX_VERSION_NUMBERS} schema version numbers, which only a new topic resets"
        raise SchemaLimitExceeded(resource=f"Topic {topic.path}", limit=limit)
    if usage.versions >= MAX_VERSIONS:
        raise SchemaLimitExceeded(resource=f"Topic {topic.path}", limit=f"{MAX_VERSIONS} schema versions")

    for resource, used_bytes, limit_bytes in (
        (f"Topic {topic.path}", usage.topic_bytes, MAX_TOPIC_BYTES),
        (f"Tenant {topic.tenant}", usage.tenant_bytes, MAX_TENANT_BYTES),
    ):
        if used_bytes + schema.size_bytes > limit_bytes:
            raise SchemaLimitExceeded(resource=resource, limit=f"{limit_bytes} bytes of schemas")
