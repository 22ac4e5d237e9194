"""Errors of configuration files."""

from scalable.domain.errors.base import InvalidRequest, PreconditionFailed


class InvalidDocument(InvalidRequest):
    code = "invalid_document"
    message_template = "Invalid configuration at {path}: {problem}."
    hint_template = "Nothing was changed. Correct the file, and try again."
    path: str
    problem: str


class DocumentTooLarge(PreconditionFailed):
    code = "document_too_large"
    message_template = "One configuration file can cover at most {limit} {unit}."
    hint_template = "Use several files, and name the topics of each in its export."
    limit: int
    unit: str
