"""Recognize and read our own output: exports, and the JSON of `consume` and `messages browse`."""

import json
import re
from collections.abc import Iterable, Iterator

import msgspec

from scalable.domain.strict_json import reject_duplicate_keys
from scalable.domain.unix_times import looks_like_seconds
from scalable.wire.files.lines import BLANKS, Lines, Text
from scalable.wire.files.messages import BadInput, ExportedSchema, InputMessage, SchemaSource, Unit
from scalable.wire.json_messages import JsonMessage
from scalable.wire.rest.schemas import SchemaHistory

CSV_COLUMNS = ("segmentId", "offset", "storedAt", "key", "value", "encoding", "properties")
# A spreadsheet may have saved the export again, with other quotes and delimiters.
_CSV_HEADER = re.compile('"?' + '"?[,;\t|] ?"?'.join(CSV_COLUMNS) + r"\b")


class PrintedMessage(JsonMessage):
    """Also accepts the fields that `consume` and `messages browse` print about the original message."""

    topic: str = ""
    segment_id: int = 0
    offset: int = 0
    pulsar_id: str = ""
    published_at_ms: int = 0
    stored_at_ms: int = 0
    deliveries: int = 0
    size_bytes: int = 0
    truncated: bool = False
    producer_name: str | None = None
    schema_history: SchemaHistory | None = None
    schema: ExportedSchema | None = None
    encrypted: bool = False
    decoded: str | None = None
    decoding_problem: str | None = None


_MESSAGE_DECODER = msgspec.json.Decoder(PrintedMessage)
_DUPLICATE_FINDER = json.JSONDecoder(object_pairs_hook=reject_duplicate_keys, parse_int=str)


def refuse_csv_export(first_line: str) -> None:
    if _CSV_HEADER.match(first_line):
        raise BadInput(
            None,
            "is a CSV export, which lacks the stored bytes and the schemas. To copy the messages, export "
            "them as JSON Lines, and read that file with 'scalable-topics messages import' or an upload",
        )


def is_printed_message(source: bytes) -> bool:
    """Return whether a JSON text has the fields that we print for every message."""
    try:
        names = msgspec.json.decode(source, type=dict[str, msgspec.Raw]).keys()
    except ValueError, RecursionError:
        return False

    has_labels = names >= {"key", "properties", "eventTimeMs"}
    has_value = "value" in names or "valueBase64" in names
    return has_labels and has_value and ("deliverAtMs" in names or "segmentId" in names)


def parse_message_lines(text: Text, lines: Lines) -> Iterator[InputMessage]:
    """Each line is a complete message."""
    for number, line in lines:
        if source := line.strip(BLANKS):
            yield _parse(number, "line", text.check(number, source))


def parse_message_documents(documents: Iterable[tuple[int, Unit, bytes, object]]) -> Iterator[InputMessage]:
    for number, unit, source, _ in documents:
        yield _parse(number, unit, source)


def _parse(number: int, unit: Unit, source: bytes) -> InputMessage:
    try:
        message = _MESSAGE_DECODER.decode(source)
        _DUPLICATE_FINDER.raw_decode(source.decode())
        record = message.to_record()
    except (ValueError, RecursionError) as error:
        raise BadInput(number, f"is not a valid message: {str(error)[:500]}", unit) from error
    if message.truncated:
        raise BadInput(number, "has a truncated value. Use 'messages export' to get complete values", unit)
    if looks_like_seconds(message.deliver_at_ms) and not is_printed_message(source):  # A copy stays exact.
        raise BadInput(number, "has a deliverAtMs that looks like seconds. Use Unix milliseconds", unit)

    needs_encoding = message.encode
    if needs_encoding is None:
        # An exported value that looks like text can be Avro.
        is_plain_text = message.schema_version is None and message.value_base64 is msgspec.UNSET
        needs_encoding = is_plain_text or message.is_structured

    schema_source = None
    if message.schema_history or (message.schema_version is not None and (message.topic or message.schema)):
        schema_source = SchemaSource(message.schema_history, message.topic, message.schema)

    return InputMessage(
        number, record, unit, message.deliver_at_ms, message.schema_version, not needs_encoding, schema_source
    )
