"""Uploads of files."""

from typing import Literal, TypedDict

UploadFormat = Literal["lines", "csv", "json", "jsonl", "messages"]


class UploadPosition(TypedDict):
    """How far an upload has got. The rest starts at `nextLine`, which counts the items of a JSON array."""

    stored: int
    total: int
    nextLine: int


class UploadProgress(TypedDict):
    """A line that precedes the result. `ratio` is the finished part of the phase, which has `messages`."""

    phase: Literal["checking", "storing"]
    messages: int
    ratio: float


class UploadedMessage(TypedDict):
    """A message as it is in the file, before a schema encodes it. Long texts are shortened."""

    line: int
    key: str | None
    value: str | None
    binary: bool


class Upload(UploadPosition):
    """How a file was read. `stored` includes the `alreadyStored` messages of earlier requests.

    `schemaVersion` is the topic's version that encodes the values. `digest` identifies the file, the
    parameters and that version.
    """

    alreadyStored: int
    format: UploadFormat
    delimiter: str | None
    keyFields: list[str]
    schemaVersion: int | None
    firstMessages: list[UploadedMessage]
    digest: str
