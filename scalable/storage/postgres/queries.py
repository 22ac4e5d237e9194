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
TRIM = """
SELECT error, new_start FROM segment_trim(
    %(incarnation)s::bigint, %(segment_id)s::bigint, %(before)s::bigint, %(max_batches)s::integer,
    %(max_bytes)s::bigint)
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
COUNT_ABORTED = """
SELECT l.segment_id, segment_count_offsets(segment_aborted_offsets(l.log_id, low, high))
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
SELECT l.segment_id, segment_offset_at(l, to_timestamp(%(time_ms)s::bigint / 1000.0))
FROM segment_log l
WHERE l.incarnation = %(incarnation)s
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
DISCARD_TRIMMED = """
SELECT split_part(cursor_name, '/', 1), max(missed) FROM segment_advance_cursors(
    %(incarnation)s::bigint, %(segment_id)s::bigint, %(count_from)s::bigint,
    %(aborted)s::int8multirange) GROUP BY 1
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

SEGMENT_STATS = """
SELECT l.segment_id, l.start_offset, segment_end_offset(l), l.end_offset IS NOT NULL,
       coalesce((SELECT b.end_bytes FROM segment_batch b
                 WHERE b.log_id = l.log_id ORDER BY b.base_offset DESC LIMIT 1)
              - (SELECT b.end_bytes - coalesce(b.entry_bytes, octet_length(b.payload))
                 FROM segment_batch b
                 WHERE b.log_id = l.log_id ORDER BY b.base_offset LIMIT 1), 0),
       floor(extract(epoch FROM l.created_at) * 1000)::bigint,
       floor(extract(epoch FROM l.terminated_at) * 1000)::bigint, segment_stable_offset(l)
FROM segment_log l WHERE l.incarnation = %(incarnation)s
"""
STATS = SEGMENT_STATS + "AND l.segment_id = %(segment_id)s"
SIZES = """
SELECT l.segment_id, coalesce((SELECT b.end_bytes FROM segment_batch b
                               WHERE b.log_id = l.log_id ORDER BY b.base_offset DESC LIMIT 1)
                            - (SELECT b.end_bytes - coalesce(b.entry_bytes, octet_length(b.payload))
                               FROM segment_batch b
                               WHERE b.log_id = l.log_id ORDER BY b.base_offset LIMIT 1), 0)
FROM segment_log l WHERE l.incarnation = %(incarnation)s
"""
TOPIC_SIZES = """
SELECT l.incarnation, coalesce(sum((SELECT b.end_bytes FROM segment_batch b
                                    WHERE b.log_id = l.log_id ORDER BY b.base_offset DESC LIMIT 1)
                                 - (SELECT b.end_bytes - coalesce(b.entry_bytes, octet_length(b.payload))
                                    FROM segment_batch b
                                    WHERE b.log_id = l.log_id ORDER BY b.base_offset LIMIT 1)), 0)::bigint
FROM segment_log l WHERE %(incarnations)s::bigint[] IS NULL OR l.incarnation = ANY(%(incarnations)s::bigint[])
GROUP BY 1 ORDER BY 2 DESC, 1
"""
OLDEST_BATCHES = """
SELECT segment_id, max(end_offset) FROM (
    SELECT l.segment_id, b.end_offset,
           sum(b.size) OVER (ORDER BY b.appended_at, l.segment_id, b.end_offset) - b.size AS older_bytes
    FROM unnest(%(segment_ids)s::bigint[], %(firsts)s::bigint[], %(ends)s::bigint[])
         AS requested (segment_id, low, high)
    JOIN segment_log l ON l.incarnation = %(incarnation)s AND l.segment_id = requested.segment_id
    CROSS JOIN LATERAL (
        SELECT base_offset + count AS end_offset, appended_at,
               coalesce(entry_bytes, octet_length(payload)) AS size
        FROM segment_batch
        WHERE log_id = l.log_id AND base_offset >= greatest(l.start_offset, segment_batch_at(l.log_id, low))
          AND base_offset < (SELECT least(high, segment_stable_offset(l)))
          AND base_offset + count > low AND base_offset + count <= high
        ORDER BY base_offset LIMIT %(max_batches)s
    ) b
    ORDER BY b.appended_at, l.segment_id, b.end_offset LIMIT %(max_batches)s
) AS oldest WHERE older_bytes < %(size_bytes)s::bigint GROUP BY segment_id
"""
BACKLOGS = "SELECT * FROM segment_backlogs(%(incarnation)s::bigint, %(subscription)s::text)"
# A delayed batch stays at a queue's position and would hide the lag of the messages behind it. In that case
# the query also reads the pending ranges that are due first and the next undispatched batches.
LAGS = """
SELECT l.incarnation, split_part(c.subscription, '/', 1), l.segment_id, max(log_end),
       max(greatest(0, log_end - greatest(at.frontier, l.start_offset))
           - segment_count_offsets(
               segment_aborted_offsets(l.log_id, greatest(at.frontier, l.start_offset), log_end))
           + CASE WHEN at.position >= l.start_offset THEN at.pending ELSE coalesce((
               SELECT sum(p.end_offset - greatest(p.first_offset, l.start_offset)) FROM segment_pending p
               WHERE p.cursor_id = c.cursor_id AND p.end_offset > l.start_offset), 0) END)::bigint,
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
      AND b.base_offset <= (SELECT segment_pass_aborted(l.log_id, greatest(at.position, l.start_offset)))
    ORDER BY b.base_offset DESC LIMIT 1
) AS head ON true
WHERE l.incarnation = ANY(%(incarnations)s::bigint[]) GROUP BY 1, 2, 3
"""
# The byte count includes all of the batch that contains the position.
USAGE = """
SELECT l.segment_id, c.subscription, next.base_offset, next.bytes,
       CASE WHEN at.pending = 0 THEN 0 ELSE coalesce((
           SELECT sum(p.end_offset - p.first_offset) FROM segment_pending p
           WHERE p.cursor_id = c.cursor_id AND p.first_offset >= at.position
             AND p.session IS NOT NULL AND p.due_at > clock_timestamp()), 0) END::bigint
FROM segment_log l JOIN segment_cursor c ON c.log_id = l.log_id
CROSS JOIN LATERAL segment_current_position(c.cursor_id) AS at
CROSS JOIN LATERAL (
    SELECT coalesce(min(b.base_offset), l.start_offset) AS base_offset,
           coalesce((
               SELECT last.end_bytes FROM segment_batch last
               WHERE last.log_id = l.log_id ORDER BY last.base_offset DESC LIMIT 1
           ) - min(b.before_bytes), 0) AS bytes
    FROM (
        SELECT b.base_offset, b.end_bytes - coalesce(b.entry_bytes, octet_length(b.payload)) AS before_bytes
        FROM segment_batch b
        WHERE b.log_id = l.log_id AND b.base_offset >= segment_batch_at(l.log_id, at.position)
        ORDER BY b.base_offset LIMIT 1
    ) b
) AS next
WHERE l.incarnation = %(incarnation)s
  AND (%(subscription)s::text IS NULL OR split_part(c.subscription, '/', 1) = %(subscription)s)
ORDER BY l.segment_id, c.subscription
"""
