"""The OAuth2 client with which this server gets tokens for an attached cluster, and when it renews them."""

from dataclasses import dataclass, field, replace
from typing import Self

from scalable.domain.validity import Validity

RETRY_MS = 30_000
MIN_RETRIES_PER_LIFETIME = 6
POLL_MARGIN_MS = 20_000
"""How long a token must still last when the poll that replaces it is due."""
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
    def of_new_token(cls, *, lifetime_ms: int, poll_interval_ms: int, now_ms: int) -> Self:
        """The second half of the lifetime is left for an outage of the issuer.

        Only a poll renews the token, so a short one is due sooner if it could expire between two polls.
        """
        expires_at_ms = now_ms + lifetime_ms
        reserve_ms = max(lifetime_ms // 2, poll_interval_ms + POLL_MARGIN_MS)
        return cls(Validity(now_ms, expires_at_ms), due_at_ms=expires_at_ms - reserve_ms)

    def after_failure(self, error: str, *, now_ms: int) -> Self:
        delay_ms = min(RETRY_MS, self.validity.lifetime_ms // MIN_RETRIES_PER_LIFETIME)
        return replace(self, due_at_ms=now_ms + delay_ms, error=error)

    def after_refusal(self) -> Self:
        """Pulsar can refuse a token long before it expires, for example after the issuer's key changed."""
        if self.error:
            return self
        return replace(self, due_at_ms=min(self.due_at_ms, self.validity.starts_at_ms + MIN_REFUSED_AGE_MS))
