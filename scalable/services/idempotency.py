"""Execute a request at most once per role and Idempotency-Key.

The response is stored for a day and replayed for an identical request. A different request with the same
key is rejected. A role that reaches its limit of keys gives up its oldest responses earlier.

`audit.record` marks the key in the transaction that makes the change, so a lost response never causes
a second execution. A request that changed nothing releases its key on a server error. After a crash,
a retry takes the key over.
"""

import json
import logging
import threading
from collections.abc import Callable, Mapping
from contextvars import ContextVar
from dataclasses import dataclass
from http import HTTPStatus
from time import monotonic
from typing import TypeVar

from cachetools import LRUCache
from django.db import OperationalError, transaction

from scalable.domain.errors import (
    IdempotencyKeyBusy,
    IdempotencyKeyReused,
    IdempotencyResponseLost,
    InvalidParameter,
    Throttled,
)
from scalable.metadata import idempotency as idempotency_metadata
from scalable.metadata.idempotency import RequestRecord

logger = logging.getLogger(__name__)

T = TypeVar("T")

MAX_KEY_CHARACTERS = 255
MAX_KEYS = 100_000
"""The maximum number of keys per role."""
KEYS_PER_COUNT = 1_000
"""How many keys a process gives a role before it counts the role's keys again."""
RECOUNT_SECONDS = 5.0
"""How long a process refuses a full role before it counts again."""
MAX_CACHED_ROLES = 10_000
MAX_BODY_CHARACTERS = 256 * 1024
RESERVATION_SECONDS = 180
TAKEOVER_SECONDS = 15
"""The age at which a retry replaces a request that has changed nothing. Clients wait longer than this."""
RETENTION_SECONDS = 24 * 3600
MIN_RETENTION_SECONDS = 300
"""The minimum retention of a response, even if its role has reached the key limit."""
DELETE_BATCH_SIZE = 10_000
SERVER_ERROR = 500


@dataclass(slots=True)
class _ActiveRequest:
    """The current request. It is mutable so that copies of the context see when it finishes."""

    row_id: int
    key: str
    finished: bool = False
    has_response: bool = False


_active_request: ContextVar[_ActiveRequest | None] = ContextVar("scalable_idempotency", default=None)


@dataclass(slots=True)
class _Credit:
    """How many keys this process may still give a role. `full_at` is set if the last count found no room."""

    keys: int = 0
    full_at: float | None = None


_credits_lock = threading.Lock()
_credits: LRUCache[str, _Credit] = LRUCache(MAX_CACHED_ROLES)


def begin(*, role: str, key: str, fingerprint: str) -> int | RequestRecord:
    """Reserve a key and return its row id, or return the stored response to the same request.

    Raises InvalidParameter, IdempotencyKeyReused, IdempotencyKeyBusy, IdempotencyResponseLost or
    Throttled.
    """
    if not (1 <= len(key) <= MAX_KEY_CHARACTERS and key.isascii() and key.isprintable()):
        problem = f"it must contain 1 to {MAX_KEY_CHARACTERS} printable ASCII characters"
        raise InvalidParameter(parameter="Idempotency-Key", value=key[:MAX_KEY_CHARACTERS], problem=problem)

    has_room = _spend_credit(role)
    if has_room:
        row_id = idempotency_metadata.begin_unused(
            role=role, key=key, fingerprint=fingerprint, seconds=RESERVATION_SECONDS
        )
        if row_id is not None:
            return row_id

    # This is a retry, the key has expired, or the role is at its limit.
    stored = idempotency_metadata.read(role, key, retention_seconds=RETENTION_SECONDS)
    if stored is None and not has_room:
        raise _refuse(role)

    if stored is None or stored.is_reusable or _take_over(role=role, key=key, fingerprint=fingerprint):
        row_id = idempotency_metadata.begin(
            role=role,
            key=key,
            fingerprint=fingerprint,
            seconds=RESERVATION_SECONDS,
            retention_seconds=RETENTION_SECONDS,
        )
        if row_id is not None:
            return row_id

        stored = idempotency_metadata.read(role, key, retention_seconds=RETENTION_SECONDS)
    return _stored_response(stored, key=key, fingerprint=fingerprint)


def admit_key(role: str) -> None:
    """Count a key that is stored elsewhere, as for an upload. Raises Throttled."""
    if not _spend_credit(role):
        raise _refuse(role)


def _refuse(role: str) -> Throttled:
    return Throttled(
        resource=f"role {role}",
        limit_name="idempotency key",
        limit=MAX_KEYS,
        retry_after_seconds=RECOUNT_SECONDS,
    )


def activate(row_id: int, *, key: str) -> None:
    """Associate changes made in the current context with this key, until `finish` is called."""
    _active_request.set(_ActiveRequest(row_id, key))


def mark_done() -> None:
    """Mark the current request's key, if any, as used. Call this in the transaction of the change.

    Raises IdempotencyKeyBusy if the reservation expired and another request took the key.
    """
    request = _active_request.get()
    if request is None or request.finished:
        return

    if not idempotency_metadata.mark_done(request.row_id):
        raise IdempotencyKeyBusy(key=request.key)


def commit_with_response(change: Callable[[], T], serialize: Callable[[T], object]) -> T:
    """Run `change` in a transaction that also stores the response for the current request's key, if any.

    `serialize` returns the JSON body of that response, whose status is 200. Raises IdempotencyKeyBusy.
    """
    request = _active_request.get()
    if request is None or request.finished:
        with transaction.atomic():
            return change()

    try:
        with transaction.atomic(durable=True):
            result = change()
            body = json.dumps(serialize(result))
            idempotency_metadata.complete(
                request.row_id, status=HTTPStatus.OK.value, body=body, seconds=RETENTION_SECONDS
            )
    except OperationalError as error:
        if idempotency_metadata.is_taken_over(error):
            raise IdempotencyKeyBusy(key=request.key) from error
        raise

    request.has_response = True
    return result


def finish(row_id: int, *, status: int, body: str, headers: Mapping[str, str]) -> None:
    """Store the response to a request, unless its transaction has done so.

    Server errors and oversized responses are not stored. The key is then released, unless the request
    already made a change.
    """
    request = _active_request.get()
    if request is not None and request.row_id == row_id:
        request.finished = True
        _active_request.set(None)
        if request.has_response:
            return

    if status >= SERVER_ERROR or len(body) > MAX_BODY_CHARACTERS:
        idempotency_metadata.release(row_id)
        return

    idempotency_metadata.finish(
        row_id, status=status, body=body, headers=json.dumps(dict(headers)), seconds=RETENTION_SECONDS
    )


def delete_expired_keys() -> int:
    """Delete the expired keys in batches, and return the number deleted."""
    total = 0
    while True:
        deleted = idempotency_metadata.trim(limit=DELETE_BATCH_SIZE, retention_seconds=RETENTION_SECONDS)
        total += deleted
        if deleted < DELETE_BATCH_SIZE:
            return total


def _take_over(*, role: str, key: str, fingerprint: str) -> bool:
    """Free the key of a stalled request. If that request is still running, `mark_done` rejects it."""
    remaining_seconds = RESERVATION_SECONDS - TAKEOVER_SECONDS
    return idempotency_metadata.revoke(
        role=role, key=key, fingerprint=fingerprint, expiring_within_seconds=remaining_seconds
    )


def _spend_credit(role: str) -> bool:
    """Return whether the role may have another key. Most calls need no query."""
    with _credits_lock:
        credit = _credits.setdefault(role, _Credit())
        was_full = credit.full_at is not None

        # This thread counts for all. Until it has finished, the others get the previous answer.
        if credit.full_at is not None:
            if monotonic() < credit.full_at + RECOUNT_SECONDS:
                return False
            credit.full_at = monotonic()
        elif credit.keys > 0:
            credit.keys -= 1
            return True
        credit.keys = KEYS_PER_COUNT - 1

    has_room = _make_room(role)
    with _credits_lock:
        credit.full_at = None if has_room else monotonic()

    if not has_room and not was_full:
        logger.warning("Throttling role %s, because it has reached its limit of idempotency keys", role)
    return has_room


def _make_room(role: str) -> bool:
    """Delete as many of the role's oldest keys as a new credit needs. Return whether it fits."""
    excess_keys = idempotency_metadata.count(role) + KEYS_PER_COUNT - MAX_KEYS
    if excess_keys <= 0:
        return True

    evicted_keys = idempotency_metadata.evict(
        role, min_age_seconds=MIN_RETENTION_SECONDS, retention_seconds=RETENTION_SECONDS, limit=excess_keys
    )
    return evicted_keys >= excess_keys


def _stored_response(stored: RequestRecord | None, *, key: str, fingerprint: str) -> RequestRecord:
    if stored is None:  # Another request has just released the key.
        raise IdempotencyKeyBusy(key=key)
    if stored.fingerprint != fingerprint:
        raise IdempotencyKeyReused(key=key)
    if stored.status is not None:
        return stored
    if stored.is_done and stored.is_expired:
        raise IdempotencyResponseLost(key=key)
    raise IdempotencyKeyBusy(key=key)
