"""Record how far each upload has got.

An upload's id is an idempotency key whose response grows, so it shares their table, their limit per role and
their clean-up. Each request gives the row a new id, which fences off the previous request.
"""

import msgspec

from scalable.db import prepared
from scalable.wire.rest.uploads import UploadParameters

RETENTION_SECONDS = 7 * 24 * 3600
MAX_LISTED = 1_000

_TAKE_OVER = """
INSERT INTO scalable_idempotentrequest AS request (role, key, fingerprint, status, body, headers, expires_at)
VALUES (%(role)s, %(key)s, '', 200, '{}', '{}', clock_timestamp() + make_interval(secs => %(seconds)s))
ON CONFLICT (role, key) DO UPDATE SET id = DEFAULT, expires_at = excluded.expires_at
RETURNING id, body
"""
_SAVE = "UPDATE scalable_idempotentrequest SET body = %(body)s WHERE id = %(id)s RETURNING id"
_READ = "SELECT body FROM scalable_idempotentrequest WHERE role = %(role)s AND key = %(key)s"
# This reads the role's keys, whose number is limited.
_LIST = """
SELECT key, body FROM scalable_idempotentrequest
 WHERE role = %(role)s AND starts_with(key, %(prefix)s) AND body <> '{}'
 ORDER BY id DESC LIMIT %(limit)s
"""


class UploadOrigin(msgspec.Struct, frozen=True):
    """What the first request has brought. `content_digest` is that of the file alone."""

    content_digest: str
    size_bytes: int
    parameters: UploadParameters
    started_at_ms: int


class UploadRecord(msgspec.Struct, frozen=True):
    """`schema_version` encoded the first messages, and so must encode the rest."""

    file_digest: str = ""
    schema_version: int | None = None
    stored: int = 0
    total: int = 0
    next_line: int = 1
    origin: UploadOrigin | None = None
    """A node of version 0.9 writes none."""


def _build_key(incarnation: int, upload_id: str) -> str:
    # The key of an Idempotency-Key header cannot contain a tab.
    return f"upload\t{incarnation}\t{upload_id}"


def read(*, role: str, incarnation: int, upload_id: str) -> UploadRecord:
    """Return the record, which is empty for a new id, without stopping a request."""
    rows = prepared.execute(_READ, {"role": role, "key": _build_key(incarnation, upload_id)}, prepare=False)
    return msgspec.json.decode(rows[0][0], type=UploadRecord) if rows else UploadRecord()


def list_recent(*, role: str, incarnation: int) -> dict[str, UploadRecord]:
    """Return a role's latest uploads to a topic, by id."""
    prefix = _build_key(incarnation, "")
    rows = prepared.execute(_LIST, {"role": role, "prefix": prefix, "limit": MAX_LISTED}, prepare=False)
    return {key.removeprefix(prefix): msgspec.json.decode(body, type=UploadRecord) for key, body in rows}


def take_over(*, role: str, incarnation: int, upload_id: str) -> tuple[int, UploadRecord]:
    """Return the token for `save`, and the record. This waits for a previous request that is committing."""
    values = {"role": role, "key": _build_key(incarnation, upload_id), "seconds": RETENTION_SECONDS}
    [(token, body)] = prepared.execute(_TAKE_OVER, values)
    return token, msgspec.json.decode(body, type=UploadRecord)


def save(token: int, record: UploadRecord) -> bool:
    """Return False if another request has taken over. Call it in the messages' transaction."""
    values = {"id": token, "body": msgspec.json.encode(record).decode()}
    return bool(prepared.execute(_SAVE, values, prepare=False))
