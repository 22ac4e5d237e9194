"""What the server knows about a service token, and when its expiry needs an operator.

A token's *successor* is a token of the same role that expires later, and that is in use.
"""

from dataclasses import dataclass
from math import ceil
from typing import Literal

from scalable.domain.credential_expiry import MIN_TOKEN_LIFETIME_MS, describe_expiry
from scalable.domain.diagnosis.problems import Finding
from scalable.domain.validity import Validity

TokenStatus = Literal["active", "expired", "revoked"]
TokenSort = Literal["created", "role", "expires", "lastUsed"]
UserChange = Literal["deactivate", "demote", "delete"]
"""What can happen to a user that ends tokens."""

MAX_TOKEN_ID_LENGTH = 64
REFUSAL_GAP_MS = 90_000
"""A series of refusals ends after this time without another. A job that runs every minute continues it."""
LOCKED_OUT_MS = 10_000
"""How long refusals must go on. A client may fetch a new token only once the old one has been refused."""
LEFT_BEHIND_MS = 60_000
"""The same for a token with a successor, to which the processes of an application switch one by one."""
IN_USE_MS = 25 * 3_600_000
"""A token is in use for this long after its last use, which bridges the runs of a nightly job."""
LAST_USE_ERROR_MS = 90_000
"""How far the recorded use of an open connection can be behind."""


@dataclass(frozen=True, slots=True)
class TokenRecord:
    """Metadata of a token. `token_id` is its `jti` claim."""

    token_id: str
    role: str
    created_by: str
    created_at_ms: int
    expires_at_ms: int | None
    revoked_at_ms: int | None
    issuer: str
    issuer_mappings: tuple[str, ...]
    last_used_at_ms: int | None
    refused_since_ms: int | None
    last_refused_at_ms: int | None
    is_cut_off: bool = False
    """Whether the deactivation or deletion of the role's user has ended the token. Only lists set this."""

    @property
    def lifetime_seconds(self) -> int | None:
        """The lifetime that was requested, or None if the token never expires.

        The expiry was cut to whole seconds, and the creation was timed by another clock. Without rounding, a
        token for one day would last "under a day", and each rotation would shorten it further.
        """
        if self.expires_at_ms is None:
            return None

        seconds = max(1, ceil((self.expires_at_ms - self.created_at_ms) / 1000))
        return seconds if seconds < 600 else round(seconds / 60) * 60

    @property
    def validity(self) -> Validity | None:
        if self.expires_at_ms is None or self.lifetime_seconds is None:
            return None
        return Validity(self.expires_at_ms - self.lifetime_seconds * 1000, self.expires_at_ms)

    def is_expiring(self, now_ms: int) -> bool:
        return self.validity is not None and self.validity.is_expiring(now_ms)

    def has_expired(self, now_ms: int) -> bool:
        return self.expires_at_ms is not None and self.expires_at_ms <= now_ms


@dataclass(frozen=True, slots=True)
class TokenFilter:
    """Selects and orders tokens. `search` matches part of the role, the id or the creator."""

    search: str = ""
    status: TokenStatus | None = None
    sort: TokenSort = "created"
    descending: bool = True


def judge_expiry(token: TokenRecord, *, has_successor: bool, now_ms: int) -> Finding | None:
    """Return the problem, if any, of an unrevoked token that is in use or is being refused."""
    validity = token.validity
    if validity is None:
        return None

    is_locked_out = _measure_refusals_ms(token, now_ms) >= (
        LEFT_BEHIND_MS if has_successor else LOCKED_OUT_MS
    )
    if not is_locked_out and (has_successor or not _needs_warning(token, validity, now_ms)):
        return None

    finding = describe_expiry(
        "token",
        token.token_id,
        validity,
        name=f"A token that the role {token.role} uses",
        fix=(
            "Give a new token to every process of the application."
            f" Then revoke {token.token_id}, but keep any tokens that it has issued."
        ),
        details={"role": token.role, "tokenId": token.token_id},
        now_ms=now_ms,
    )
    if is_locked_out:
        return finding._replace(summary=f"{finding.summary} Its requests are being refused.")
    return finding._replace(severity="warning")


def _measure_refusals_ms(token: TokenRecord, now_ms: int) -> int:
    """Return the length of the present series of refusals, or 0 if there is none."""
    if token.refused_since_ms is None or token.last_refused_at_ms is None:
        return 0
    if now_ms - token.last_refused_at_ms > REFUSAL_GAP_MS:
        return 0
    return token.last_refused_at_ms - token.refused_since_ms


def _needs_warning(token: TokenRecord, validity: Validity, now_ms: int) -> bool:
    if validity.lifetime_ms < MIN_TOKEN_LIFETIME_MS:
        return False

    # A periodic job is refused too rarely to count as locked out, but it still needs a new token.
    if token.last_refused_at_ms is not None and now_ms - token.last_refused_at_ms <= IN_USE_MS:
        return True

    used_at_ms = token.last_used_at_ms
    if used_at_ms is None or now_ms - used_at_ms > IN_USE_MS:
        return False

    # A client that the expiry cuts off may stop instead of retrying. That must not look like a solution.
    if validity.has_expired(now_ms):
        return validity.expires_at_ms - used_at_ms <= LAST_USE_ERROR_MS

    # A job that finished before the last part of the lifetime needs no new token.
    return validity.is_expiring(used_at_ms)
