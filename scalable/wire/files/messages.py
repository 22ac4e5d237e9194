"""What reading a file gives: messages, or an error that says where and why."""

from enum import StrEnum
from typing import Literal

import msgspec

from scalable.wire.records.batch import Record
from scalable.wire.rest.schemas import SchemaHistory

type Unit = Literal["line", "item"]


class ExportedSchema(msgspec.Struct, forbid_unknown_fields=True):
    """The exports of version 0.2 have this on the first message of each schema version."""

    type: str
    data: str = ""
    properties: dict[str, str] = {}


class SchemaSource(msgspec.Struct, frozen=True):
    """Where the schema version of an exported message is defined."""

    history: SchemaHistory | None
    """All versions of the exported topic. They also apply to the following messages."""
    topic: str
    """`consume` prints the name of its topic, but no schemas."""
    definition: ExportedSchema | None


class InputMessage(msgspec.Struct):
    """A message and the line on which it starts. In a JSON array, `line` counts the items."""

    line: int
    record: Record
    unit: Unit = "line"
    deliver_at_ms: int = 0
    schema_version: int | None = None
    """The reader gives the number that the version has in the exported topic."""
    is_encoded: bool = False
    """Whether the value is already in its stored form, so that no schema may encode it."""
    schema_source: SchemaSource | None = None


class Remedy(StrEnum):
    """The option with which a refused file may be read."""

    COLUMNS = "columns"
    DECIMAL_MARK = "decimal_mark"
    DELIMITER = "delimiter"
    ENCODING = "encoding"
    FORMAT = "format"
    HEADER = "header"
    KEY_FIELD = "key_field"


class BadInput(ValueError):
    """The file cannot be read from this line on.

    Attributes:
        line: The number of the line or item, or None if the problem is of the whole file.
        problem: Continues "Line 7" or "The file". It names no option, because each interface has its own.
        suggestion: A likely value for the option `remedy`.
    """

    def __init__(
        self,
        line: int | None,
        problem: str,
        unit: Unit = "line",
        *,
        remedy: Remedy | None = None,
        suggestion: str | None = None,
    ) -> None:
        self.line = line
        self.problem = problem.rstrip(".")
        self.unit = unit
        self.remedy = remedy
        self.suggestion = suggestion

        subject = "The file" if line is None else f"{unit.capitalize()} {line}"
        super().__init__(f"{subject} {self.problem}.")


class ExpandsTooFar(BadInput):
    """The content is larger than `max_bytes`."""

    def __init__(self, max_bytes: int) -> None:
        super().__init__(None, f"has more than {max_bytes:,} bytes when it is not compressed")
