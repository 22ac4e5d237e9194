"""Record how far each upload has got.

An upload's id is an idempotency key whose response grows, so it shares their table, their limit per role and
their clean-up. Each request gives the row a new id, which fences off the previous request.
"""

import msgspec

from scalable.db import prepared

RETENTION_SECONDS = 7 * 24 * 3600

_TAKE_OVER = """
INSERT INTO scalable_idempotentrequest AS request (role, key, fingerprint, status, body, headers, expires_at)
VALUES (%(role)s, %(key)s, '', 200, '{}', '{}', clock_timestamp() + make_interval(secs => %(seconds)s))
ON CONFLICT (role, key) DO UPDATE SET id = DEFAULT, expires_at = excluded.expires_at
RETURNING id, body
"""
_SAVE = "UPDATE scalable_idempotentrequest SET body = %(body)s WHERE id = %(id)s RETURNING id"


class UploadRecord(msgspec.Struct, frozen=True):
    """`schema_version` encoded the first messages, and so must encode the rest."""

    file_digest: str = ""
    schema_version: int | None = None
    stored: int = 0
    total: int = 0
    next_line: int = 1


def take_over(*, role: str, incarnation: int, upload_id: str) -> tuple[int, UploadRecord]:
    """Return the token for `save`, and the record. This waits for a previous request that is committing."""
    # The key of an Idempotency-Key header cannot contain a tab.
    values = {"role": role, "key": f"upload\t{incarnation}\t{upload_id}", "seconds": RETENTION_SECONDS}
    [(token, body)] = prepared.execute(_TAKE_OVER, values)
    return token, msgspec.json.decode(body, type=UploadRecord)


def save(token: int, record: UploadRecord) -> bool:
    """Return False if another request has taken over. Call it in the messages' transaction."""
    values = {"id": token, "body": msgspec.json.encode(record).decode()}
    return bool(prepared.execute(_SAVE, values, prepare=False))
