"""Endpoint declarations, which drive authorization, validation and the OpenAPI schema."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from scalable.api.core.parsing import Query
from scalable.domain.access import Level, Permission
from scalable.domain.errors import (
    BodyTooSlow,
    CrossSiteRequest,
    Forbidden,
    IdempotencyKeyBusy,
    IdempotencyKeyReused,
    IdempotencyKeysFull,
    Internal,
    InvalidName,
    InvalidParameter,
    MalformedBody,
    MessageTooLarge,
    ReadOnly,
    ScalableError,
    SubscriptionReserved,
    TooManyRequests,
    Unauthenticated,
    Unavailable,
    UnknownField,
)

COMMON_ERRORS: tuple[type[ScalableError], ...] = (
    InvalidName,
    InvalidParameter,
    UnknownField,
    MalformedBody,
    Unauthenticated,
    Forbidden,
    CrossSiteRequest,
    TooManyRequests,
    Internal,
    Unavailable,
    ReadOnly,
    SubscriptionReserved,
)
"""Errors that any endpoint can return."""

BODY_ERRORS: tuple[type[ScalableError], ...] = (BodyTooSlow, MessageTooLarge)
"""Additional errors of endpoints that accept a body."""

IDEMPOTENCY_ERRORS: tuple[type[ScalableError], ...] = (
    IdempotencyKeyBusy,
    IdempotencyKeyReused,
    IdempotencyKeysFull,
)
"""Additional errors of endpoints that accept an idempotency key."""


class NoQuery(Query):
    """Rejects all query parameters."""


@dataclass(frozen=True, slots=True)
class Endpoint:
    """The contract of one HTTP method on one path.

    `responses` maps each success status to its body type: None for no body, bytes for binary, str for
    text. `errors` lists the errors beyond `COMMON_ERRORS`. `body` is the request type, or None to reject a
    body.
    """

    operation_id: str
    summary: str
    permission: Permission
    responses: Mapping[int, Any]
    errors: tuple[type[ScalableError], ...] = ()
    query: type[Query] = NoQuery
    body: Any = None
    body_required: bool = True
    level: Level = Level.TOPIC
    """The deepest part of the path at which a grant satisfies `permission`."""
    headers: Mapping[str, str] = field(default_factory=dict)
    """Descriptions of the response headers, by name."""

    from_pipeline: bool = False
    """True for reports from the load pipeline or a supervisor, which change no user data."""

    read_only: bool = False
    """True for a POST that changes nothing."""

    replayable: bool = True
    """False if the response must not be stored for an idempotency key, for example a secret."""

    def accepts_idempotency_key(self, method: str) -> bool:
        return method not in {"GET", "HEAD"} and self.replayable

    def changes(self, method: str, query: Query | None = None) -> bool:
        """Return whether a request changes user data. Previews and load reports do not."""
        reads = method in {"GET", "HEAD"} or self.read_only or getattr(query, "preview", False)
        return not reads and not self.from_pipeline
