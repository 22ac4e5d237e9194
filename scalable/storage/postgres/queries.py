"""SQL statements of the storage backend. The functions that they call are defined in `sql/`."""

# Lifecycle

CREATE = """
SELECT segment_create(
    %(incarnation)s::bigint, %(segment_ids)s::bigint[], %(hash_starts)s::integer[], %(hash_ends)s::integer[],
    %(cursor_segment_ids)s::bigint[], %(cursors)s::text[])
"""
TERMINATE = """
SELECT error, final_offset FROM segment_terminate(
    %(incarnation)s::bigint, %(segment_id)s::bigint)
"""
DELETABLE = """
SELECT segment_id, lower(part), upper(part) FROM (
    SELECT segment_id, range_agg(offsets) AS offsets FROM (
        SELECT l.segment_id, b.offsets, sum(b.size_bytes) OVER oldest - b.size_bytes AS older_bytes,
               sum(b.inline_bytes) OVER oldest - b.inline_bytes AS older_inline_bytes
        FROM unnest(%(segment_ids)s::bigint[], %(firsts)s::bigint[], %(ends)s::bigint[])
             AS requested (segment_id, low, high)
        JOIN segment_log l ON l.incarnation = %(incarnation)s AND l.segment_id = requested.segment_id
        CROSS JOIN LATERAL segment_deletable(
            l, low, high, %(holders)s::text[], %(queues)s::text[], %(due_after_ms)s::bigint,
            %(max_batches)s::integer) b
        WINDOW oldest AS (ORDER BY b.appended_at, l.segment_id, b.offsets)
        ORDER BY b.appended_at, l.segment_id, b.offsets LIMIT %(max_batches)s
    ) AS batches
    WHERE older_bytes < %(size_bytes)s::bigint AND older_inline_bytes < %(max_inline_bytes)s::bigint
    GROUP BY segment_id
) AS segments, unnest(offsets) AS part ORDER BY 1, 2
"""
TRIM = """
SELECT segment, deleted, visible, missed FROM segment_trim(
    %(incarnation)s::bigint, %(segment_ids)s::bigint[], %(offsets)s::int8multirange[], %(queues)s::text[])
"""
DELETE = "SELECT segment_delete(%(incarnation)s::bigint, %(segment_ids)s::bigint[])"
KEYS = """
SELECT incarnation, segment_id FROM segment_log
WHERE incarnation = coalesce(%(incarnation)s::bigint, incarnation) ORDER BY incarnation, segment_id
"""

# Log

# Payloads are sent in binary format. As text they would double in size and need parsing.
APPEND = """
SELECT errors, base_offsets, duplicates FROM segment_append(
    %(logs)s::jsonb, %(transactions)s::jsonb, %(batches)s::jsonb, %(payloads)b::bytea, %(wait)s::text)
"""
READ = """
SELECT payload, at_offset, end_offset, terminated, start_offset, stable_offset, origin, location
FROM segment_read(
    %(incarnation)s::bigint, %(segment_ids)s::bigint[], %(offsets)s::bigint[], %(max_messages)s::bigint[],
    %(max_bytes)s::bigint, %(max_batches)s::integer)
"""
FIND_BATCH = """
SELECT b.base_offset, b.count, coalesce(b.payload, ''), b.origin,
       segment_location(b.log_id, b.ledger_id, b.entry_id, b.entry_bytes, b.checksum)
FROM segment_log l CROSS JOIN LATERAL (
    SELECT * FROM segment_batch WHERE log_id = l.log_id AND base_offset <= %(offset)s::bigint
    ORDER BY base_offset DESC LIMIT 1) b
WHERE l.incarnation = %(incarnation)s AND l.segment_id = %(segment_id)s
  AND b.base_offset + b.count > %(offset)s::bigint
  AND segment_batch_outcome(b.log_id, b.base_offset, b.transaction_id) IS DISTINCT FROM 'open'
"""
HIDE_BATCH = "SELECT segment_hide_batch(%(incarnation)s::bigint, %(segment_id)s::bigint, %(offset)s::bigint)"
READ_KEPT = """
SELECT b.base_offset, b.count, coalesce(b.payload, ''), b.origin,
       segment_location(b.log_id, b.ledger_id, b.entry_id, b.entry_bytes, b.checksum)
FROM segment_log l CROSS JOIN LATERAL (
    SELECT * FROM segment_batch
    WHERE log_id = l.log_id AND base_offset >= (SELECT segment_batch_at(l.log_id, %(offset)s::bigint))
      AND base_offset < l.start_offset AND base_offset + count > %(offset)s::bigint
      AND segment_batch_outcome(log_id, base_offset, transaction_id) IS DISTINCT FROM 'aborted'
    ORDER BY base_offset LIMIT 1) b
WHERE l.incarnation = %(incarnation)s AND l.segment_id = %(segment_id)s
"""
FINAL_OFFSETS = """
SELECT segment_id, end_offset FROM segment_log
WHERE incarnation = %(incarnation)s AND segment_id = ANY (%(segment_ids)s::bigint[])
  AND end_offset IS NOT NULL
"""
ABORTED_RANGES = """
SELECT lower(part), upper(part)
FROM segment_log l, unnest(segment_aborted_offsets(l.log_id, %(first)s::bigint, %(end)s::bigint)) AS part
WHERE l.incarnation = %(incarnation)s AND l.segment_id = %(segment_id)s
"""
# Counts the aborted offsets, and the deleted ones between kept batches.
COUNT_INVISIBLE = """
SELECT l.segment_id, segment_count_offsets(
    segment_aborted_offsets(l.log_id, low, high) + CASE WHEN l.kept_bytes > 0 AND low < l.start_offset THEN
        multirange(int8range(low, greatest(low, least(high, l.start_offset)))) - (
            SELECT range_agg(int8range(b.base_offset, b.base_offset + b.count)) FROM segment_batch b
            WHERE b.log_id = l.log_id AND b.base_offset < l.start_offset) ELSE '{}' END)
FROM unnest(%(segment_ids)s::bigint[], %(firsts)s::bigint[], %(ends)s::bigint[])
     AS requested (segment_id, low, high)
JOIN segment_log l ON l.incarnation = %(incarnation)s AND l.segment_id = requested.segment_id
"""
LIST_BATCHES = """
SELECT l.segment_id, b.base_offset, b.end_offset, b.hash_min, b.hash_max,
       (extract(epoch FROM b.appended_at) * 1000000)::bigint, b.outcome IS NOT DISTINCT FROM 'aborted',
       b.origin
FROM unnest(%(segment_ids)s::bigint[], %(positions)s::bigint[]) AS requested (segment_id, position)
JOIN segment_log l ON l.incarnation = %(incarnation)s AND l.segment_id = requested.segment_id
CROSS JOIN segment_list_batches(l.log_id, requested.position, %(backward)s, %(limit)s::integer) b
"""
OFFSETS_AT = """
SELECT l.segment_id, segment_offset_at(
    l, to_timestamp(%(time_ms)s::bigint / 1000.0),
    CASE WHEN %(kept)s THEN segment_first_offset(l) ELSE l.start_offset END)
FROM segment_log l
WHERE l.incarnation = %(incarnation)s
"""
DELAYED_SEGMENTS = """
SELECT l.segment_id FROM segment_log l
WHERE l.incarnation = %(incarnation)s AND %(due_after_ms)s::bigint <= (
    SELECT b.deliver_at_ms FROM segment_batch b
    WHERE b.log_id = l.log_id AND b.deliver_at_ms IS NOT NULL
      AND segment_batch_outcome(b.log_id, b.base_offset, b.transaction_id) IS DISTINCT FROM 'aborted'
    ORDER BY b.deliver_at_ms DESC LIMIT 1)
"""
LOG = """
SELECT log_id, hash_start, hash_end, end_offset IS NOT NULL
FROM segment_log WHERE incarnation = %(incarnation)s AND segment_id = %(segment_id)s
"""
PRODUCER_SEQUENCES = """
SELECT lower(s.hashes), upper(s.hashes) - 1, s.last_sequence
FROM segment_log l JOIN segment_producer p
  ON p.producer_id = segment_find_producer(l.incarnation, %(producer)s::text, %(role)s::text)
CROSS JOIN LATERAL segment_producer_sequences(l.log_id, p.producer_id, l.hash_start, l.hash_end) s
WHERE l.log_id = %(log_id)s AND p.incarnation = l.incarnation AND p.name = %(producer)s
"""

# Producers

PRODUCERS = """
SELECT p.name, p.role,
       (SELECT coalesce(max(segment_last_sequence(s)), -1) FROM segment_sequence s
        WHERE s.producer_id = p.producer_id),
       p.expiry, floor(extract(epoch FROM p.used_at) * 1000)::bigint
FROM (SELECT * FROM segment_producer WHERE incarnation = %(incarnation)s
      ORDER BY name, role LIMIT %(limit)s OFFSET %(offset)s) p
ORDER BY p.name, p.role
"""
LAST_SEQUENCE = """
SELECT coalesce(max(segment_last_sequence(s)), -1) FROM segment_sequence s WHERE s.producer_id = (
    SELECT segment_find_producer(%(incarnation)s::bigint, %(producer)s::text, %(role)s::text))
"""
DELETE_PRODUCER = """
DELETE FROM segment_producer
WHERE incarnation = %(incarnation)s AND name = %(producer)s AND role = coalesce(%(role)s::text, role)
  AND expiry = coalesce(%(expiry)s::text, expiry)
"""
RENAME_PRODUCER_ROLE = """
UPDATE segment_producer p SET role = %(new_role)s WHERE role = %(role)s AND NOT EXISTS (
    SELECT FROM segment_producer other
    WHERE other.incarnation = p.incarnation AND other.name = p.name AND other.role = %(new_role)s)
"""
DELETE_PRODUCER_ROLE = "DELETE FROM segment_producer WHERE role = %(role)s"
EXPIRE_PRODUCERS = """
DELETE FROM segment_producer WHERE producer_id = ANY (ARRAY(
    SELECT producer_id FROM segment_producer
    WHERE expiry = %(expiry)s
      AND used_at < statement_timestamp() - make_interval(secs => %(idle_seconds)s) - segment_used_at_lag()
    LIMIT %(limit)s FOR UPDATE SKIP LOCKED))
"""

# Cursors

# FOR KEY SHARE blocks deletion of the log but not appends.
CREATE_CURSOR = """
WITH log AS MATERIALIZED (
    SELECT l FROM segment_log l
    WHERE l.incarnation = %(incarnation)s AND l.segment_id = %(segment_id)s FOR KEY SHARE
)
SELECT segment_add_cursors(log.l, ARRAY[%(subscription)s::text], %(position)s::bigint) FROM log
"""
DELETE_CURSOR = """
SELECT segment_delete_cursors(log_id, %(subscription)s::text) FROM segment_log
WHERE incarnation = %(incarnation)s AND segment_id = %(segment_id)s
"""
CURSORS = """
SELECT * FROM segment_cursors(
    %(incarnation)s::bigint, %(segment_id)s::bigint, %(subscription)s::text, %(max_ranges)s::integer)
"""
ADVANCE_GENERATIONS = """
SELECT segment_advance_generations(
    %(incarnation)s::bigint, %(segment_ids)s::bigint[], %(cursors)s::text[], %(generations)s::bigint[])
"""
ACKNOWLEDGE = """
SELECT rejected, cursor_position, cursor_incarnation FROM segment_acknowledge(
    %(incarnation)s::bigint, %(segment_id)s::bigint, %(subscription)s::text, %(generation)s::bigint,
    %(cursor_incarnation)s::bigint, %(position)s::bigint)
"""
TRY_ACKNOWLEDGE = """
SELECT * FROM segment_try_acknowledge(
    %(incarnation)s::bigint, %(segment_ids)s::bigint[], %(cursors)s::text[], %(generations)s::bigint[],
    %(positions)s::bigint[])
"""
ACKNOWLEDGE_RANGES = """
SELECT rejected, too_far_offset, cursor_position, cursor_incarnation, cursor_generation
FROM segment_acknowledge_ranges(
    %(incarnation)s::bigint, %(segment_id)s::bigint, %(subscription)s::text, %(generation)s::bigint,
    %(cursor_incarnation)s::bigint, %(firsts)s::bigint[], %(ends)s::bigint[], %(max_ahead)s::integer)
"""
COUNT_UNACKNOWLEDGED = """
SELECT segment_count_unacknowledged(
    %(incarnation)s::bigint, %(segment_id)s::bigint, %(subscription)s::text, %(before)s::bigint)
"""
SEEK = """
SELECT rejected, cursor_incarnation, cursor_generation FROM segment_seek(
    %(incarnation)s::bigint, %(segment_id)s::bigint, %(subscription)s::text, %(position)s::bigint)
"""
SKIP = """
SELECT rejected, cursor_position, cursor_incarnation, cursor_generation FROM segment_skip(
    %(incarnation)s::bigint, %(segment_id)s::bigint, %(subscription)s::text, %(count)s::bigint)
"""
SKIP_TO = """
SELECT rejected, cursor_position, cursor_incarnation, cursor_generation FROM segment_skip_to(
    %(incarnation)s::bigint, %(segment_id)s::bigint, %(subscription)s::text, %(position)s::bigint)
"""

# Queues

CLAIM = """
SELECT * FROM segment_claim(
    %(incarnation)s::bigint, %(subscription)s::text, %(consumer)s::text, %(segment_ids)s::bigint[],
    %(sessions)s::text[], %(permits)s::bigint[], %(lease_seconds)s::float8[],
    %(max_messages)s::bigint, %(max_bytes)s::bigint, %(max_ranges)s::integer, %(max_ahead)s::integer)
"""
ACKNOWLEDGE_CLAIMS = """
SELECT segment_acknowledge_claims(
    %(incarnation)s::bigint, %(subscription)s::text, %(segment_ids)s::bigint[],
    %(cursor_incarnations)s::bigint[], %(offsets)s::int8multirange[])
"""
UPDATE_CLAIMS = """
SELECT rejected, messages FROM segment_update_claims(
    %(incarnation)s::bigint, %(segment_id)s::bigint, %(subscription)s::text, %(session)s::text,
    %(firsts)s::bigint[], %(ends)s::bigint[], %(due_in_seconds)s::float8,
    %(keep_claims)s::boolean, %(delivery_decrement)s::integer, %(reported)s::boolean)
"""

# Statistics

# The same as segment_bytes_from, without a function call for each of a cluster's logs.
_SIZE = """(l.kept_bytes + coalesce(
    (SELECT b.end_bytes FROM segment_batch b WHERE b.log_id = l.log_id ORDER BY b.base_offset DESC LIMIT 1)
  - (SELECT b.end_bytes - coalesce(b.entry_bytes, octet_length(b.payload)) FROM segment_batch b
     WHERE b.log_id = l.log_id AND b.base_offset >= l.start_offset ORDER BY b.base_offset LIMIT 1), 0))"""
SEGMENT_STATS = f"""
SELECT l.segment_id, l.start_offset, segment_end_offset(l), l.end_offset IS NOT NULL, {_SIZE},
       floor(extract(epoch FROM l.created_at) * 1000)::bigint,
       floor(extract(epoch FROM l.terminated_at) * 1000)::bigint, segment_stable_offset(l),
       segment_first_offset(l)
FROM segment_log l WHERE l.incarnation = %(incarnation)s
"""
STATS = SEGMENT_STATS + "AND l.segment_id = %(segment_id)s"
SIZES = f"SELECT l.segment_id, {_SIZE} FROM segment_log l WHERE l.incarnation = %(incarnation)s"
TOPIC_SIZES = f"""
SELECT l.incarnation, sum({_SIZE})::bigint
FROM segment_log l WHERE %(incarnations)s::bigint[] IS NULL OR l.incarnation = ANY(%(incarnations)s::bigint[])
GROUP BY 1 ORDER BY 2 DESC, 1
"""
BACKLOGS = "SELECT * FROM segment_backlogs(%(incarnation)s::bigint, %(subscription)s::text)"
# A delayed batch stays at a queue's position and would hide the lag of the messages behind it. In that case
# the query also reads the pending ranges that are due first and the next undispatched batches.
LAGS = """
SELECT l.incarnation, split_part(c.subscription, '/', 1), l.segment_id, max(log_end),
       max(greatest(0, log_end - at.frontier) + at.pending
           - segment_count_offsets(segment_aborted_offsets(l.log_id, at.frontier, log_end)))::bigint,
       min(head.stored_at_ms),
       min(CASE WHEN head.deliver_at_ms > head.stored_at_ms THEN least(head.deliver_at_ms, (
           SELECT min(greatest((extract(epoch FROM appended_at) * 1000)::bigint, deliver_at_ms)) FROM (
               (SELECT b.appended_at, b.deliver_at_ms
                FROM (
                    SELECT p.batch_offset FROM segment_pending p
                    WHERE p.cursor_id = c.cursor_id AND p.due_at >= at.due_floor ORDER BY p.due_at LIMIT 100
                ) p, LATERAL (
                    SELECT b.appended_at, b.deliver_at_ms FROM segment_batch b
                    WHERE b.log_id = l.log_id AND b.base_offset = p.batch_offset LIMIT 1) b)
               UNION ALL
               (SELECT b.appended_at, b.deliver_at_ms
                FROM (
                    SELECT b.base_offset, b.transaction_id, b.appended_at, b.deliver_at_ms
                    FROM segment_batch b
                    WHERE at.frontier < log_end AND b.log_id = l.log_id AND b.base_offset < log_end
                      AND b.base_offset >= (SELECT segment_batch_at(l.log_id, at.frontier))
                    ORDER BY b.base_offset LIMIT 100
                ) b
                WHERE segment_batch_outcome(l.log_id, b.base_offset, b.transaction_id)
                      IS DISTINCT FROM 'aborted')
           ) AS later)) ELSE head.stored_at_ms END)
FROM segment_log l JOIN segment_cursor c ON c.log_id = l.log_id
CROSS JOIN LATERAL segment_current_position(c.cursor_id) AS at
CROSS JOIN LATERAL segment_stable_offset(l) AS log_end
LEFT JOIN LATERAL (
    SELECT (extract(epoch FROM b.appended_at) * 1000)::bigint AS stored_at_ms, b.deliver_at_ms
    FROM segment_batch b
    WHERE at.position < log_end AND b.log_id = l.log_id
      AND b.base_offset <= (SELECT segment_pass_aborted(l.log_id, at.position))
    ORDER BY b.base_offset DESC LIMIT 1
) AS head ON true
WHERE l.incarnation = ANY(%(incarnations)s::bigint[]) GROUP BY 1, 2, 3
"""
# The size of the pending messages is extrapolated from the first 1,000 ranges.
USAGE = """
SELECT l.segment_id, c.subscription, next_batch, segment_bytes_from(l.log_id, next_batch),
       CASE WHEN at.pending = 0 THEN 0 ELSE coalesce((
           SELECT sum(p.end_offset - p.first_offset) FROM segment_pending p
           WHERE p.cursor_id = c.cursor_id AND p.first_offset >= at.position
             AND p.session IS NOT NULL AND p.due_at > clock_timestamp()), 0) END::bigint,
       at.pending,
       CASE WHEN at.pending = 0 THEN 0 ELSE (
           SELECT coalesce(sum(p.messages * b.message_bytes) * at.pending / sum(p.messages), 0) FROM (
               SELECT batch_offset, end_offset - first_offset AS messages FROM segment_pending
               WHERE cursor_id = c.cursor_id AND first_offset >= at.position ORDER BY first_offset LIMIT 1000
           ) p, LATERAL (
               SELECT coalesce(entry_bytes, octet_length(payload))::numeric / count AS message_bytes
               FROM segment_batch WHERE log_id = l.log_id AND base_offset = p.batch_offset LIMIT 1) b
       ) END::bigint
FROM segment_log l JOIN segment_cursor c ON c.log_id = l.log_id
CROSS JOIN LATERAL segment_current_position(c.cursor_id) AS at
CROSS JOIN LATERAL greatest(l.start_offset, segment_batch_at(l.log_id, at.frontier)) AS next_batch
WHERE l.incarnation = %(incarnation)s
  AND (%(subscription)s::text IS NULL OR split_part(c.subscription, '/', 1) = %(subscription)s)
ORDER BY l.segment_id, c.subscription
"""
