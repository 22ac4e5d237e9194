"""Request and response types for redriving dead letters."""

from typing import Annotated

from msgspec import UNSET, Meta, UnsetType

from scalable.api.core.parsing import Body, Query
from scalable.api.rest.schemas.common import TimeMs
from scalable.services.messages.redrive import MAX_MESSAGES


class RedriveQuery(Query):
    """`deadLetterTopic` defaults to `<topic>-<subscription>-DLQ`, and `beforeMs` to the current time."""

    dead_letter_topic: str | UnsetType = UNSET
    max_messages: Annotated[int, Meta(ge=1, le=MAX_MESSAGES)] = MAX_MESSAGES
    before_ms: TimeMs | UnsetType = UNSET


class RedriveBody(Body):
    """The progress of a redrive. `skipped` counts dead letters that came from another subscription.

    Repeat the request with `beforeMs` until `remaining` is 0. This leaves out messages that fail again.
    """

    redriven: int
    skipped: int
    remaining: int
    before_ms: int
