"""The code that the fuzzing tests run in a child process."""

import json
from collections.abc import Callable

from scalable.domain.errors import ValueUndecodable
from scalable.domain.schemas import Schema, SchemaType
from scalable.services.schemas.comparison import build_parser
from scalable.wire.records.batch import Record
from scalable.wire.schemas.avro.decoding import build_avro_decoder
from scalable.wire.schemas.values import build_decoder
from tests.support.schemas import record


def build_target(_callback: Callable[[], None]) -> Callable[[Schema, list[bytes]], list[str | None]]:
    """Return a function that gives the problem of each value, or None if it was decoded."""

    def run(schema: Schema, values: list[bytes]) -> list[str | None]:
        build_parser(lambda: schema)()  # The SDK must also survive what the server would refuse.
        if schema.type is SchemaType.AVRO:
            for value in values:
                _resolve(schema.data.decode(), value)
        return [_decode(schema, value) for value in values]

    return run


def _decode(schema: Schema, value: bytes) -> str | None:
    try:
        build_decoder(schema)(Record(None, value))
    except ValueUndecodable as error:
        if isinstance(error.__cause__, MemoryError):
            raise MemoryError from error
        return error.problem
    return None


def _resolve(written: str, value: bytes) -> None:
    """Read as typed consumers do: one that knows all the fields, and one that skips them."""
    for expected in (f"{written} ", json.dumps(record("Empty"))):
        try:
            build_avro_decoder(written, expected)(value)
        except Exception as error:  # A consumer turns each into a DeserializationError.
            if isinstance(error, MemoryError):
                raise
