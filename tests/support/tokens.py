"""Service tokens that have reached a certain age."""

import uuid
from datetime import timedelta
from typing import Any

from django.utils import timezone

from scalable.models.access import ServiceToken
from scalable.services.access import authorization
from scalable.services.access.tokens import IssuedToken

DAY_SECONDS = 86_400


def issue_aged_token(
    role: str = "orders-app",
    *,
    left_seconds: float,
    lifetime_seconds: float = 30 * DAY_SECONDS,
    **seconds_ago: float,
) -> IssuedToken:
    """Record and sign a token that expires in `left_seconds`. `seconds_ago` sets other times of its row."""
    now = timezone.now()
    expires_at = now + timedelta(seconds=left_seconds)
    times: dict[str, Any] = {name: now - timedelta(seconds=seconds) for name, seconds in seconds_ago.items()}
    row = ServiceToken.objects.create(
        token_id=str(uuid.uuid4()),
        role=role,
        created_by="test",
        created_at=expires_at - timedelta(seconds=lifetime_seconds),
        expires_at=expires_at,
        **times,
    )

    expiry = int(expires_at.timestamp())
    value = authorization.sign({"sub": role, "jti": row.token_id, "exp": expiry})
    return IssuedToken(row.token_id, role, value, expiry * 1000)
