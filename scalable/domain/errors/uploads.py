"""Errors of uploaded files."""

from scalable.domain.errors.base import Conflict, InvalidRequest, TooLarge


class FileInvalid(InvalidRequest):
    """`parameter` names the query parameter that may help, and `suggestion` a value for it."""

    code = "file_invalid"
    message_template = "{problem}"
    hint_template = "Correct the file or the parameters. This request stored nothing."
    problem: str
    line: int | None = None
    parameter: str | None = None
    suggestion: str | None = None


class FileTooLarge(TooLarge):
    code = "file_too_large"
    message_template = "{subject} exceeds the limit of {limit_mib} MiB."
    hint_template = "Split the file, or send it with `scalable-topics produce --file`."
    subject: str
    limit_mib: int


class UploadChanged(Conflict):
    code = "upload_changed"
    message_template = "{problem}."
    hint_template = "Preview the file again, and send it under a new id. This request stored nothing."
    problem: str


class UploadStopped(Conflict):
    code = "upload_stopped"
    message_template = "The upload was stopped, or another request has taken it over."
    hint_template = "Repeat the request to continue."
