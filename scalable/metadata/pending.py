"""Queries for pending keys, and for the suspects of a crash. A writer must hold the subscription lock.

The table of keys can grow quickly, so none of its statements is prepared. A scan starts at the
subscription's floor (see `scalable/models/sql/pending_floors.sql`). It must also imply the condition of one
of the indexes by due time, or it visits every key that has finished since the oldest snapshot.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

import msgspec

from scalable.db import prepared
from scalable.domain.keyspace import MAX_HASH
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.domain.subscriptions.pending import (
    DELAYED,
    KEYLESS,
    MAX_BLOCKED_KEYS,
    MAX_KEY_HASH,
    BlockedKeys,
    PendingKey,
)
from scalable.domain.topics import Layout
from scalable.metadata.subscriptions import NEW_EPOCH
from scalable.models import ConsumerRegistration, SegmentSuspects

MAX_DUE_KEYS = 2_000
OVERDUE_MS = 2_000
"""Delayed messages can become due all the time. Only those that then wait this long show a backlog."""

_FIELDS = PendingKey.__struct_fields__
_COLUMNS = ", ".join(_FIELDS)
_NOW_MS = "floor(extract(epoch FROM clock_timestamp()) * 1000)::bigint"
_ALL_KEYS = "scalable_pendingkey k WHERE k.subscription_id = %(id)s"
_KEYS = f"{_ALL_KEYS} AND k.due_at_ms >= (SELECT scalable_pending_floor(%(id)s))"
_AS_JSON = "SELECT coalesce(json_agg(found), '[]')::text FROM ({}) AS found"
# Looking up each key is quick even if the statistics say that the subscription has none.
_EACH_KEY = f"""
unnest(%(key_ids)s::bigint[]) AS id, LATERAL (SELECT ctid, * FROM {_ALL_KEYS} AND key_id = id OFFSET 0) AS k
"""
_WRITE = f"""
WITH deleted AS (DELETE FROM scalable_pendingkey WHERE ctid = ANY (ARRAY(SELECT k.ctid FROM {_EACH_KEY})))
INSERT INTO scalable_pendingkey AS stored (subscription_id, {_COLUMNS})
SELECT %(id)s, {_COLUMNS} FROM json_populate_recordset(NULL::scalable_pendingkey, %(keys)s::text::json)
ON CONFLICT (subscription_id, key_id) DO UPDATE
SET {", ".join(f"{field} = excluded.{field}" for field in _FIELDS[1:])},
    scheduled_at = CASE WHEN stored.due_at_ms = excluded.due_at_ms THEN stored.scheduled_at
                        ELSE excluded.scheduled_at END
"""
_POINT = f"point(k.key_hash >> 16, k.key_hash & {MAX_HASH})"
_IN_RANGES = f"{_POINT} <@ ANY (%(ranges)s::text::box[])"
_FOREIGN_KEYS = f"{_KEYS} AND holder <> %(consumer)s AND key_id & {KEYLESS} = 0 AND {_IN_RANGES}"
_FOREIGN = f"SELECT key_hash FROM {_FOREIGN_KEYS}"
# A delayed message has a row of its own, so several rows can have the hash of one key.
_CLAIMABLE = f"""
SELECT {_COLUMNS} FROM {_KEYS} AND has_waiting AND due_at_ms <= %(until_ms)s
   AND ({_IN_RANGES} OR %(with_held)s AND holder = %(consumer)s)
   AND coalesce(holder, %(consumer)s) = %(consumer)s AND NOT is_paused
   AND (key_id & {KEYLESS} > 0 OR key_hash NOT IN ({_FOREIGN}))
"""
_CLAIMS = f"""
({_CLAIMABLE} AND attempt IS NULL ORDER BY due_at_ms LIMIT %(max_keys)s) UNION ALL
({_CLAIMABLE} AND attempt IS NOT NULL AND held_until IS NULL ORDER BY due_at_ms LIMIT %(max_retries)s)
ORDER BY due_at_ms LIMIT %(max_keys)s
"""
_BLOCKED = f"""
SELECT ARRAY(SELECT key_hash FROM {_KEYS} AND key_id <= {MAX_KEY_HASH} AND has_waiting AND {_IN_RANGES}),
       ARRAY({_FOREIGN}),
       EXISTS (SELECT FROM {_KEYS} AND has_waiting AND attempt IS NULL AND {_IN_RANGES})
       OR EXISTS (SELECT FROM {_KEYS} AND has_waiting AND attempt IS NOT NULL AND {_IN_RANGES})
       OR EXISTS (SELECT FROM {_KEYS} AND holder <> %(consumer)s AND {_IN_RANGES}),
       EXISTS (SELECT FROM {_KEYS} AND has_waiting AND holder = %(consumer)s AND NOT {_IN_RANGES}),
       (SELECT count(*) FROM {_KEYS} AND key_id < {DELAYED} AND has_waiting)
"""
_DUE_KEYS = f"""
SELECT {_COLUMNS} FROM scalable_pendingkey
 WHERE subscription_id = id AND has_waiting AND attempt IS {{}} AND NOT is_paused
   AND due_at_ms BETWEEN (SELECT scalable_pending_floor(id)) AND (SELECT {_NOW_MS})
   AND (key_id < {DELAYED} OR due_at_ms <= {_NOW_MS} - {OVERDUE_MS})
 ORDER BY due_at_ms LIMIT {MAX_DUE_KEYS}
"""
_ALL_DUE_KEYS = f"({_DUE_KEYS.format('NULL')}) UNION ALL ({_DUE_KEYS.format('NOT NULL')})"
_DUE = f"SELECT id, ({_AS_JSON.format(_ALL_DUE_KEYS)}) FROM unnest(%s::bigint[]) AS id"
_RELEASE = """
UPDATE scalable_pendingkey
   SET holder = NULL, held_until = NULL, is_paused = false, has_waiting = true,
       is_suspect = is_suspect OR %(vanished)s
 WHERE subscription_id = %(id)s AND due_at_ms >= (SELECT scalable_pending_floor(%(id)s))
   AND holder = ANY (%(holders)s::text[])
"""
_IS_STUCK = f"attempt ->> 1 = 'stuck' AND due_at_ms > {_NOW_MS}"
_AWAITS_RETRY = f"has_waiting AND attempt IS NOT NULL AND due_at_ms > {_NOW_MS} AND NOT ({_IS_STUCK})"
_MEMBER = "subscription_id = %s AND name = %s"

_decode_keys = msgspec.json.Decoder(list[PendingKey]).decode

# Members


class Member(NamedTuple):
    """A consumer's epoch, the id of the last request stored in that epoch, and the database's time."""

    epoch: int
    request_id: int
    now_ms: int


def read_member(subscription_id: int, consumer: str) -> Member | None:
    statement = f"SELECT epoch, request_id, {_NOW_MS} FROM scalable_consumerregistration WHERE {_MEMBER}"
    rows = prepared.execute(statement, [subscription_id, consumer])
    return Member(*rows[0]) if rows else None


def has_member(subscription_id: int, *, session_prefix: str) -> bool:
    members = ConsumerRegistration.objects.filter(subscription_id=subscription_id)
    return members.filter(session_id__startswith=session_prefix).exists()


def write_request_id(subscription_id: int, consumer: str, request_id: int) -> None:
    statement = f"UPDATE scalable_consumerregistration SET request_id = %s WHERE {_MEMBER}"
    prepared.execute(statement, [request_id, subscription_id, consumer])


def renew_epochs(subscription_id: int) -> None:
    statement = f"UPDATE scalable_consumerregistration SET epoch = {NEW_EPOCH} WHERE subscription_id = %s"
    prepared.execute(statement, [subscription_id])


# Keys


def read_keys(subscription_id: int, key_ids: Collection[int], *, claimant: str = "") -> list[PendingKey]:
    """Return these keys, and also the keys that `claimant` has claimed but not yet confirmed."""
    return _select(
        f"SELECT {_COLUMNS} FROM {_EACH_KEY} UNION ALL "
        f"SELECT {_COLUMNS} FROM {_KEYS} AND holder = %(consumer)s AND held_until IS NULL",
        id=subscription_id,
        key_ids=list(key_ids),
        consumer=claimant,
    )


def list_delayed_retries(subscription_id: int) -> list[PendingKey]:
    """Return the keys that wait for a retry, unless their last handler may still run."""
    return _select(f"SELECT {_COLUMNS} FROM {_KEYS} AND {_AWAITS_RETRY}", id=subscription_id)


def list_retrying_subscriptions(incarnation: int) -> list[int]:
    """Return the ids of a topic's subscriptions that have `list_delayed_retries`."""
    statement = (
        "SELECT s.id FROM scalable_subscription s WHERE s.topic_id = %s AND EXISTS ("
        f"SELECT FROM scalable_pendingkey k WHERE k.subscription_id = s.id AND {_AWAITS_RETRY}"
        " AND k.due_at_ms >= (SELECT scalable_pending_floor(s.id)))"
    )
    rows = prepared.execute(statement, [incarnation], prepare=False)
    return [subscription_id for (subscription_id,) in rows]


def list_claimable(
    subscription_id: int,
    consumer: str,
    layout: Layout,
    ranges: Collection[KeyRange],
    *,
    until_ms: int,
    max_keys: int,
    max_retries: int,
    with_held: bool,
) -> list[PendingKey]:
    """Return the keys of these ranges whose waiting messages a consumer may get by a time, soonest first."""
    return _select(
        _CLAIMS,
        id=subscription_id,
        consumer=consumer,
        ranges=_to_boxes(layout, ranges),
        until_ms=until_ms,
        max_keys=max_keys,
        max_retries=max_retries,
        with_held=with_held,
    )


def list_due(subscription_ids: Collection[int]) -> dict[int, list[PendingKey]]:
    """Return the keys that have been due longest, by subscription id.

    A subscription gets up to `MAX_DUE_KEYS` keys without a retry, and as many with a retry.
    """
    rows = prepared.execute(_DUE, [list(subscription_ids)], prepare=False)
    return {subscription_id: _decode_keys(keys) for subscription_id, keys in rows}


def read_blocked(
    subscription_id: int, consumer: str, layout: Layout, ranges: Collection[KeyRange]
) -> BlockedKeys:
    values = {"id": subscription_id, "consumer": consumer, "ranges": _to_boxes(layout, ranges)}
    ((waiting, foreign, has_pending, is_awaited, count),) = prepared.execute(_BLOCKED, values, prepare=False)

    is_full = has_pending and count >= MAX_BLOCKED_KEYS
    return BlockedKeys(
        waiting=waiting,
        foreign=foreign,
        has_pending=has_pending,
        is_awaited=is_awaited,
        bound="keys" if is_full else None,
    )


def write_keys(subscription_id: int, keys: Sequence[PendingKey]) -> None:
    """Store keys, and delete those that have neither a holder nor waiting messages."""
    if not keys:
        return

    pending_keys = []
    finished_ids = []
    for key in keys:
        if key.holder or key.has_waiting:
            pending_keys.append(key)
        else:
            finished_ids.append(key.key_id)

    keys_json = msgspec.json.encode(pending_keys).decode()
    values = {"id": subscription_id, "key_ids": finished_ids, "keys": keys_json}
    prepared.execute(_WRITE, values, prepare=False)


def count_held(subscription_id: int) -> int:
    statement = f"SELECT count(*) FROM {_KEYS} AND holder IS NOT NULL"
    ((count,),) = prepared.execute(statement, {"id": subscription_id}, prepare=False)
    return int(count)


def release_keys(subscription_id: int, holders: Collection[str], *, vanished: bool) -> None:
    values = {"id": subscription_id, "holders": list(holders), "vanished": vanished}
    prepared.execute(_RELEASE, values, prepare=False)


def raise_floor(subscription_id: int, now_ms: int) -> None:
    """Let later scans skip the keys that have finished. This must be the transaction's last write."""
    prepared.execute("SELECT scalable_raise_pending_floor(%s::bigint, %s::bigint)", [subscription_id, now_ms])


def has_keys(subscription_id: int) -> bool:
    statement = "SELECT scalable_earliest_pending(%s::bigint) IS NOT NULL"
    ((exists,),) = prepared.execute(statement, [subscription_id])
    return bool(exists)


def delete_keys(subscription_id: int) -> bool:
    """Delete all keys, except those whose handlers may still run. Return whether there were any."""
    statement = f"DELETE FROM {_ALL_KEYS} AND ({_IS_STUCK}) IS NOT TRUE"
    return prepared.run(statement, {"id": subscription_id}, prepare=False).rowcount > 0


def _select(statement: str, **values: object) -> list[PendingKey]:
    ((keys_json,),) = prepared.execute(_AS_JSON.format(statement), values, prepare=False)
    return _decode_keys(keys_json)


def _to_boxes(layout: Layout, ranges: Collection[KeyRange]) -> str:
    """Return key ranges as a literal of PostgreSQL's type `box[]`.

    A key is a `_POINT`: its segment hash is x, and its bucket hash is y. A key range is thus a rectangle.
    """
    boxes = []
    for key in ranges:
        segment_hashes = layout.segments[key.segment_id].hash_range
        first_bucket_hash, last_bucket_hash = key.hashes
        boxes.append(
            f"({segment_hashes.start},{first_bucket_hash}),({segment_hashes.end},{last_bucket_hash})"
        )

    return "{" + ";".join(boxes) + "}"


# Blocked keys, for operators

_HAS_FAILED = "coalesce(attempt ->> 2, '0') <> '0'"
# A delayed message blocks its key only while a consumer holds it.
_LISTED = f"""(
SELECT * FROM {_KEYS} AND key_id < {DELAYED} AND has_waiting UNION ALL
SELECT * FROM {_KEYS} AND key_id < {DELAYED} AND holder IS NOT NULL AND NOT has_waiting AND {_HAS_FAILED}
UNION ALL
SELECT * FROM {_KEYS} AND key_id >= {DELAYED} AND holder IS NOT NULL AND (
    SELECT has_waiting FROM scalable_pendingkey WHERE subscription_id = %(id)s AND key_id = k.key_hash)
) AS k"""
_AWAITED = f"""
WITH owned AS MATERIALIZED (
    SELECT key AS holder, value::box[] AS boxes FROM json_each_text(%(owned)s::text::json))
SELECT holder, count(*) FROM {_LISTED} LEFT JOIN owned USING (holder)
 WHERE holder IS NOT NULL AND ({_POINT} <@ ANY (boxes)) IS NOT TRUE GROUP BY 1
"""
_RETRY = f"""
UPDATE scalable_pendingkey SET due_at_ms = {_NOW_MS}, scheduled_at = DEFAULT
 WHERE subscription_id = %(id)s AND key_id = coalesce(%(key_id)s::bigint, key_id) AND {_AWAITS_RETRY}
"""


def list_blocked(subscription_id: int, *, limit: int, offset: int) -> list[PendingKey]:
    page = f"ORDER BY {_HAS_FAILED} DESC, key_id LIMIT %(limit)s OFFSET %(offset)s"
    return _select(f"SELECT {_COLUMNS} FROM {_LISTED} {page}", id=subscription_id, limit=limit, offset=offset)


def count_blocked(subscription_id: int) -> tuple[int, int]:
    """Count the blocked keys, and the failing ones among them."""
    statement = f"SELECT count(*), count(*) FILTER (WHERE {_HAS_FAILED}) FROM {_LISTED}"
    ((blocked, failing),) = prepared.execute(statement, {"id": subscription_id}, prepare=False)
    return blocked, failing


def list_held(subscription_id: int, consumer: str, *, limit: int) -> list[PendingKey]:
    statement = f"SELECT {_COLUMNS} FROM {_KEYS} AND holder = %(consumer)s LIMIT %(limit)s"
    return _select(statement, id=subscription_id, consumer=consumer, limit=limit)


def list_foreign(
    subscription_id: int, consumer: str, layout: Layout, ranges: Collection[KeyRange], *, limit: int
) -> list[PendingKey]:
    """Return the keys of a consumer's `ranges` that other consumers hold."""
    return _select(
        f"SELECT {_COLUMNS} FROM {_FOREIGN_KEYS} LIMIT %(limit)s",
        id=subscription_id,
        consumer=consumer,
        ranges=_to_boxes(layout, ranges),
        limit=limit,
    )


def count_awaited(
    subscription_id: int, layout: Layout, ranges: Mapping[str, Collection[KeyRange]]
) -> dict[str, int]:
    """Count the blocked keys that each consumer holds outside its own `ranges`."""
    boxes = {consumer: _to_boxes(layout, owned_ranges) for consumer, owned_ranges in ranges.items()}
    owned = msgspec.json.encode(boxes).decode()
    return dict(prepared.execute(_AWAITED, {"id": subscription_id, "owned": owned}, prepare=False))


def retry_now(subscription_id: int, key_id: int | None) -> int:
    """End the delay of one or all of the `list_delayed_retries`, and return their number."""
    return prepared.run(_RETRY, {"id": subscription_id, "key_id": key_id}, prepare=False).rowcount


# Suspects


def write_suspects(subscription_id: int, end_offsets: Mapping[int, int]) -> None:
    """Store where segments ended when an owner vanished, by segment id."""
    rows = [
        SegmentSuspects(subscription_id=subscription_id, segment_id=segment_id, end_offset=end_offset)
        for segment_id, end_offset in end_offsets.items()
    ]
    SegmentSuspects.objects.bulk_create(
        rows,
        update_conflicts=True,
        unique_fields=["subscription", "segment_id"],
        update_fields=["end_offset"],
    )


def delete_suspects(subscription_id: int, segment_ids: Collection[int]) -> None:
    prepared.execute(
        "DELETE FROM scalable_segmentsuspects WHERE subscription_id = %s AND segment_id = ANY(%s::bigint[])",
        [subscription_id, list(segment_ids)],
    )
