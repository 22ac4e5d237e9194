"""When to warn that a certificate or token expires, and in which words.

cert-manager and certbot renew after two thirds of the lifetime. The warning comes later than that, so a
working renewal raises nothing.
"""

from collections.abc import Mapping
from typing import Any, Literal

from scalable.domain.diagnosis.problems import Finding, Resource
from scalable.domain.units import format_time
from scalable.domain.validity import Validity

DAY_MS = 86_400_000
MIN_TOKEN_LIFETIME_MS = DAY_MS
"""A program renews a token that lasts less than this, or its job ends. It gets no warning."""

CredentialType = Literal["certificate", "token", "peer_token", "pulsar_token"]


def describe_expiry(
    credential_type: CredentialType,
    identifier: str,
    validity: Validity,
    *,
    name: str,
    fix: str,
    details: Mapping[str, Any],
    now_ms: int,
) -> Finding:
    """Return a warning before the expiry, and a critical problem after it.

    `name` starts the summary, as in "The token for the peer west". `identifier` appears in metrics, so it
    must not contain a role.
    """
    has_expired = validity.has_expired(now_ms)
    cause = f"{credential_type}_{'expired' if has_expired else 'expiring'}"
    # With the time left instead of the date, each run would rewrite the problem.
    summary = f"{name} {'expired' if has_expired else 'expires'} on {format_time(validity.expires_at_ms)}."

    return Finding(
        "credential",
        "critical" if has_expired else "warning",
        Resource(),
        summary,
        fix,
        {"cause": cause, "expiresAtMs": validity.expires_at_ms, **details},
        subject=f"{credential_type}/{identifier}",
    )
