"""The OAuth2 client with which this server gets tokens for an attached cluster, and when it renews them."""

from dataclasses import dataclass, field, replace
from typing import Self

from scalable.domain.credential_expiry import Validity

RETRY_MS = 30_000
MIN_REFUSED_AGE_MS = 300_000
"""Pulsar also answers 401 to a role that lacks a permission, and some issuers charge for each token."""


@dataclass(frozen=True, slots=True, kw_only=True)
class OAuth2Client:
    """OAuth2 client credentials for an attached Pulsar cluster, as Pulsar's own clients take them.

    Attributes:
        issuer_url: The address under which the issuer has `/.well-known/openid-configuration`.
        client_id: The client's id at the issuer.
        client_secret: The client's secret. The server never returns it.
        audience: The audience to request, if the issuer needs one.
        scope: The scopes to request, separated by spaces.
    """

    issuer_url: str
    client_id: str
    client_secret: str = field(repr=False)
    audience: str = ""
    scope: str = ""


@dataclass(frozen=True, slots=True)
class Renewal:
    """The state of a cluster's current token. `error` says why the last attempt to replace it has failed."""

    validity: Validity
    due_at_ms: int
    error: str | None = None

    @classmethod
    def of_new_token(cls, *, lifetime_ms: int, now_ms: int) -> Self:
        """The second half of the lifetime is left for an outage of the issuer."""
        return cls(Validity(now_ms, now_ms + lifetime_ms), due_at_ms=now_ms + lifetime_ms // 2)

    def after_failure(self, error: str, *, now_ms: int) -> Self:
        return replace(self, due_at_ms=now_ms + RETRY_MS, error=error)

    def after_refusal(self) -> Self:
        """Pulsar can refuse a token long before it expires, for example after the issuer's key changed."""
        if self.error:
            return self
        return replace(self, due_at_ms=min(self.due_at_ms, self.validity.starts_at_ms + MIN_REFUSED_AGE_MS))
