"""Queries for the sessions that an operator has ended. The caller holds the subscription's lock."""

from collections.abc import Collection

from scalable.db import prepared

_WRITE = """
INSERT INTO scalable_disconnection (subscription_id, name, session_id)
SELECT subscription_id, name, session_id FROM scalable_consumerregistration
 WHERE subscription_id = %s AND name = %s
ON CONFLICT (subscription_id, name) DO UPDATE SET session_id = excluded.session_id
"""
_TAKE = """
DELETE FROM scalable_disconnection WHERE subscription_id = %s AND name = ANY (%s::text[])
RETURNING name, session_id
"""


def write(subscription_id: int, consumer: str) -> None:
    """Record the end of a consumer's session, while the consumer is still registered."""
    prepared.execute(_WRITE, [subscription_id, consumer])


def take(subscription_id: int, consumers: Collection[str]) -> dict[str, str]:
    """Forget the ended sessions of these consumers, and return their session ids by name."""
    return dict(prepared.execute(_TAKE, [subscription_id, list(consumers)])) if consumers else {}
