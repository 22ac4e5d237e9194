"""Compare the definitions of schemas, by Pulsar's rules.

This runs in a `LimitedProcess`, so it must not import Django (see docs/design/search.md).
"""

import json
from collections.abc import Callable, Iterator, Sequence
from functools import cache

import avro.schema
from avro.compatibility import ReaderWriterCompatibilityChecker, SchemaCompatibilityResult

from scalable.domain.schemas import Schema, SchemaType, SchemaVersion, Strategy, split_pair
from scalable.wire.avro import parse_avro
from scalable.wire.schemas import MAX_PROBLEM_CHARACTERS

DEFINED_IN_AVRO = frozenset({SchemaType.AVRO, SchemaType.JSON, SchemaType.PROTOBUF})


class SchemaComparer:
    """Compares a schema with the versions that `list_versions` returns."""

    def __init__(self, list_versions: Callable[[], Sequence[SchemaVersion]]) -> None:
        self._list_versions = list_versions
        self._parse = cache(parse_avro)

    def __call__(self, schema: Schema, strategy: Strategy) -> str | None:
        """Return the first violation of the strategy, or None."""
        try:
            problem = next(self._find_violations(schema, strategy), None)
        except Exception as error:  # The library raises many built-in errors for malformed input.
            problem = f"a definition cannot be compared ({type(error).__name__}: {error})"
        return problem and problem[:MAX_PROBLEM_CHARACTERS].encode(errors="replace").decode()

    def _find_violations(self, schema: Schema, strategy: Strategy) -> Iterator[str]:
        for old in self._list_versions():
            if strategy.is_backward:
                for problem in self._compare(reader=schema, writer=old.schema):
                    yield f"it cannot read the values of version {old.version} ({problem})"
            if strategy.is_forward:
                for problem in self._compare(reader=old.schema, writer=schema):
                    yield f"version {old.version} cannot read its values ({problem})"

    def _compare(self, *, reader: Schema, writer: Schema) -> Iterator[str]:
        if reader.type is not writer.type:
            yield f"the type {reader.type.name} is not {writer.type.name}"
        elif reader.type in DEFINED_IN_AVRO:
            result = _Checker().get_compatibility(  # type: ignore[no-untyped-call]
                self._parse(reader.data.decode()), self._parse(writer.data.decode())
            )
            if kinds := {each.value.replace("_", " ") for each in result.incompatibilities}:
                parts = (result.locations, kinds, result.messages)
                yield ": ".join(", ".join(sorted(part)) for part in parts)
        elif reader.type is SchemaType.KEY_VALUE:
            for reading, written in zip(split_pair(reader), split_pair(writer), strict=True):
                yield from self._compare(reader=reading, writer=written)
        elif reader.type is SchemaType.PROTOBUF_NATIVE:
            expected, found = (json.loads(each.data)["rootMessageTypeName"] for each in (reader, writer))
            if expected != found:
                yield f"the message type {expected} is not {found}"


class _Checker(ReaderWriterCompatibilityChecker):
    """Ignores the names of records, as Pulsar does. Applications often name each version's class anew."""

    def calculate_compatibility(
        self, reader: avro.schema.Schema, writer: avro.schema.Schema, location: list[str]
    ) -> SchemaCompatibilityResult:
        if isinstance(reader, avro.schema.RecordSchema) and isinstance(writer, avro.schema.RecordSchema):
            return self.check_reader_writer_record_fields(reader, writer, location)
        if isinstance(reader, avro.schema.UnionSchema) and isinstance(writer, avro.schema.RecordSchema):
            for branch in reader.schemas:  # A reader takes the branch of the same name, even if another fits.
                if isinstance(branch, avro.schema.RecordSchema) and branch.fullname == writer.fullname:
                    return self.get_compatibility(branch, writer)
        return super().calculate_compatibility(reader, writer, location)
