"""Endpoint declarations, which drive authorization, validation and the OpenAPI schema."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from django.http import HttpResponseBase, QueryDict
from rest_framework.request import Request

from scalable.api.core.parsing import Query
from scalable.domain.access import Level, Permission
from scalable.domain.capabilities import Capability
from scalable.domain.errors import (
    BodyTooSlow,
    CrossSiteRequest,
    Forbidden,
    IdempotencyKeyBusy,
    IdempotencyKeyReused,
    Internal,
    InvalidName,
    InvalidParameter,
    MalformedBody,
    MessageTooLarge,
    ReadOnly,
    ScalableError,
    SubscriptionReserved,
    Throttled,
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
    Throttled,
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

    method: str
    route: str
    operation_id: str
    summary: str
    tag: str | None
    """The section of the OpenAPI schema, from `REST_TAGS` in the settings. None omits the endpoint."""
    permission: Permission
    respond: Callable[[Request, Mapping[str, str], Query], HttpResponseBase]
    """Takes the request, the path parameters and the parsed query."""
    responses: Mapping[int, Any]
    errors: Sequence[type[ScalableError]] = ()
    audit: str = ""
    """The action under which a rejected request is audited. Use the one that the service records."""
    attached: bool = False
    """True if it works in the tenants of attached Pulsar clusters, whose topics have no storage here."""
    needs: Capability = Capability.LOCAL_STORAGE
    """What the path's topic, namespace or tenant must be able to do, unless the endpoint is `attached`."""
    needs_topics: bool = True
    """False if it is also served with SCALABLE_TOPICS_ENABLED=false."""
    url_name: str | None = None
    """The route's name for `reverse`."""
    query: type[Query] = NoQuery
    body: Any = None
    body_required: bool = True
    level: Level = Level.TOPIC
    """The deepest part of the path at which a grant satisfies `permission`."""
    headers: Mapping[str, str] = field(default_factory=dict)
    """Descriptions of the response headers, by name."""

    progress: Any = None
    """The type of the lines that a `Transfer` may send before the response."""

    preview_permission: Permission | None = None
    """Replaces `permission` for a request with `preview=true`."""

    from_pipeline: bool = False
    """True for reports from the load pipeline or a supervisor, which change no user data."""

    read_only: bool = False
    """True for a POST that changes nothing."""

    replayable: bool = True
    """False if the response must not be stored for an idempotency key, for example a secret."""

    names_old_value: bool = False
    """True if the request itself says what it replaces, so that the rivals of `audit` need not conflict."""

    @property
    def accepts_idempotency_key(self) -> bool:
        return self.method != "GET" and self.replayable

    def find_permission(self, parameters: QueryDict) -> Permission:
        """Authorization precedes the parsing of the query, so only one exact spelling counts as a preview."""
        if self.preview_permission and parameters.getlist("preview") == ["true"]:
            return self.preview_permission
        return self.permission

    @property
    def reads_messages(self) -> bool:
        """Whether a response can reveal the keys, values or properties of its topic's messages."""
        return self.method == "GET" and self.permission in {Permission.READ, Permission.INSPECT}

    def changes(self, query: Query | None = None) -> bool:
        """Return whether a request changes user data. Previews and load reports do not."""
        is_read = self.method == "GET" or self.read_only or getattr(query, "preview", False)
        return not is_read and not self.from_pipeline
