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
    """A message as it is stored, and then decoded by its schema. Long texts are shortened."""

    line: int
    key: str | None
    value: str | None
    binary: bool


class UploadParameters(TypedDict):
    """How a request has asked to read its file. An empty text stands for the default."""

    fileName: str
    format: UploadFormat | None
    encoding: str
    delimiter: str
    decimalMark: str
    columns: str
    header: bool
    keyField: str
    firstLine: int


class StoredUpload(UploadPosition):
    """One of the caller's uploads that has stored messages. `sizeBytes` is that of its file."""

    uploadId: str
    startedAtMs: int
    sizeBytes: int
    parameters: UploadParameters


class EarlierUpload(StoredUpload):
    """An upload of the same content (`sameFile`), or else an unfinished one of the same file name.

    `continuable` tells whether the previewed request would send its rest, if it had this `uploadId`.
    """

    sameFile: bool
    continuable: bool


class UnfinishedUploads(TypedDict):
    """The newest is first."""

    uploads: list[StoredUpload]


class Upload(UploadPosition):
    """How a file was read. `stored` includes the `alreadyStored` messages of earlier requests.

    `schemaVersion` is the topic's version that encodes the values. `digest` identifies the file, the
    parameters and that version. `decimalMark` is that of a table's numbers, if the schema has any and
    their mark is known. Only a preview looks for an `earlier` upload.
    """

    alreadyStored: int
    format: UploadFormat
    delimiter: str | None
    decimalMark: str | None
    keyFields: list[str]
    schemaVersion: int | None
    firstMessages: list[UploadedMessage]
    lastMessage: UploadedMessage
    digest: str
    earlier: EarlierUpload | None
