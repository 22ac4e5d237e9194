"""Errors of silences."""

from scalable.domain.errors.base import Conflict, NotFound


class SilenceNotFound(NotFound):
    code = "silence_not_found"
    message_template = "Silence {silence} does not exist."
    hint_template = "It may have ended. List the silences to check the id."
    silence: str


class TooManySilences(Conflict):
    code = "too_many_silences"
    message_template = "Cannot add a silence to {resource}, which has reached the limit of {limit}."
    hint_template = "End some of them. One silence without a subscription or cause covers the whole kind."
    resource: str
    limit: int
