"""Store that service tokens have just been used or refused."""

from collections.abc import Collection
from typing import NamedTuple

from scalable.db import prepared
from scalable.domain.tokens import REFUSAL_GAP_MS

USE_RESOLUTION_SECONDS = 30
"""A more recent use is not replaced, so a busy token costs the same writes however many nodes see it."""


class TokenKey(NamedTuple):
    """Identifies a token. The id is not enough, because an external issuer chooses its own ids."""

    token_id: str
    role: str


def write_uses(tokens: Collection[TokenKey]) -> set[TokenKey]:
    """Record a use of each known token. Return the tokens that were skipped because they are locked."""
    return _update(
        tokens,
        condition=f"""
            last_used_at IS NULL
            OR abs(extract(epoch FROM now() - last_used_at)) >= {USE_RESOLUTION_SECONDS}""",
        changes="last_used_at = least(now(), expires_at, revoked_at)",
    )


def write_refusals(tokens: Collection[TokenKey]) -> set[TokenKey]:
    """Like `write_uses`, but start or continue a series of refusals."""
    return _update(
        tokens,
        condition="revoked_at IS NULL",
        changes=f"""
            last_refused_at = now(),
            refused_since = CASE
                WHEN last_refused_at > now() - interval '{REFUSAL_GAP_MS} ms' THEN least(refused_since, now())
                ELSE now() END""",
    )


def _update(tokens: Collection[TokenKey], *, condition: str, changes: str) -> set[TokenKey]:
    # A revocation locks tokens in the order of their chain. To wait for one could therefore deadlock.
    statement = f"""
        WITH due AS (
            SELECT id, token_id, role
            FROM scalable_servicetoken
            JOIN unnest(%s::text[], %s::text[]) AS seen (token_id, role) USING (token_id, role)
            WHERE {condition}
        ), locked AS (
            SELECT id FROM scalable_servicetoken
            WHERE id = ANY (ARRAY(SELECT id FROM due)) FOR UPDATE SKIP LOCKED
        ), updated AS (
            UPDATE scalable_servicetoken SET {changes} WHERE id IN (SELECT id FROM locked)
        )
        SELECT token_id, role FROM due WHERE id NOT IN (SELECT id FROM locked)"""
    values = [[token.token_id for token in tokens], [token.role for token in tokens]]
    return {TokenKey(*row) for row in prepared.execute(statement, values, prepare=False)}
