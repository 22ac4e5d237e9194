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
# The first key is the child. Each log yields at least one row, and a parent yields one per sequence range.
PARENT_SEQUENCES = """
SELECT log.incarnation, log.segment_id, log.hash_start, log.hash_end, log.end_offset IS NOT NULL,
       m.producer, m.hash_start, m.hash_end, m.last_sequence
FROM unnest(%(incarnations)s::bigint[], %(segment_ids)s::bigint[])
     WITH ORDINALITY AS requested (incarnation, segment_id, number)
JOIN segment_log log USING (incarnation, segment_id)
LEFT JOIN LATERAL segment_all_sequences(log.log_id) m ON requested.number > 1
"""
INHERIT = """
SELECT error FROM segment_inherit_sequences(
    %(incarnation)s::bigint, %(segment_id)s::bigint,
    %(producers)s::text[], %(starts)s::integer[], %(ends)s::integer[], %(lasts)s::bigint[])
"""
TRIM = """
SELECT error, new_start FROM segment_trim(
    %(incarnation)s::bigint, %(segment_id)s::bigint, %(before)s::bigint, %(max_batches)s::integer)
"""
DELETE = "SELECT segment_delete(%(incarnation)s::bigint, %(segment_ids)s::bigint[])"
KEYS = """
SELECT incarnation, segment_id FROM segment_log
WHERE incarnation = coalesce(%(incarnation)s::bigint, incarnation) ORDER BY incarnation, segment_id
"""

# Log

# Payloads are sent in binary format. As text they would double in size and need parsing.
APPEND = """
SELECT error, error_index, base_offsets, duplicates FROM segment_append(
    %(incarnation)s::bigint, %(segment_id)s::bigint, %(producer)s::text, %(counts)s::integer[],
    %(hash_lows)s::integer[], %(hash_highs)s::integer[], %(firsts)s::bigint[], %(lasts)s::bigint[],
    %(sizes)s::integer[], %(deliver_ats_ms)s::bigint[], %(payloads)b::bytea[])
"""
READ = """
SELECT start_offset, end_offset, terminated, base_offset, count, payload FROM segment_read(
    %(incarnation)s::bigint, %(segment_id)s::bigint, %(offset)s::bigint, %(max_bytes)s::bigint,
    %(max_batches)s::integer)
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
SELECT producer, hash_start, hash_end, last_sequence
FROM segment_producer_sequences(%(log_id)s::bigint, %(producer)s::text)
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
SELECT c.subscription, at.position, c.incarnation, c.generation,
       segment_acknowledged_ranges(at, %(max_ranges)s::integer), segment_end_offset(l), l.start_offset
FROM segment_log l LEFT JOIN segment_cursor c
  ON c.log_id = l.log_id AND c.subscription = coalesce(%(subscription)s::text, c.subscription)
LEFT JOIN LATERAL segment_current_position(c.cursor_id) AS at ON true
WHERE l.incarnation = %(incarnation)s AND l.segment_id = %(segment_id)s
ORDER BY c.subscription
"""
ADVANCE_GENERATIONS = """
UPDATE segment_cursor c SET generation = requested.generation
FROM unnest(%(segment_ids)s::bigint[], %(cursors)s::text[], %(generations)s::bigint[])
     AS requested (segment_id, subscription, generation)
JOIN segment_log l ON l.incarnation = %(incarnation)s AND l.segment_id = requested.segment_id
WHERE c.log_id = l.log_id AND c.subscription = requested.subscription AND c.generation < requested.generation
"""
ACKNOWLEDGE = """
SELECT rejected, cursor_position, cursor_incarnation FROM segment_acknowledge(
    %(incarnation)s::bigint, %(segment_id)s::bigint, %(subscription)s::text, %(generation)s::bigint,
    %(cursor_incarnation)s::bigint, %(position)s::bigint)
"""
ACKNOWLEDGE_RANGES = """
SELECT rejected, too_far_offset, cursor_position, cursor_incarnation, cursor_generation
FROM segment_acknowledge_ranges(
    %(incarnation)s::bigint, %(segment_id)s::bigint, %(subscription)s::text, %(generation)s::bigint,
    %(cursor_incarnation)s::bigint, %(firsts)s::bigint[], %(ends)s::bigint[], %(max_ahead)s::integer)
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
SELECT rejected, claimed_log_id, batch_offsets, firsts, ends, delivery_counts, cursor_incarnation,
       at_end, drained, next_due_seconds
FROM segment_claim(
    %(incarnation)s::bigint, %(segment_id)s::bigint, %(subscription)s::text, %(session)s::text,
    %(consumer)s::text, %(max_messages)s::bigint, %(max_bytes)s::bigint, %(lease_seconds)s::float8,
    %(max_ranges)s::integer, %(max_ahead)s::integer)
"""
BATCHES = """
SELECT base_offset, count, payload FROM segment_batch
WHERE log_id = %(log_id)s AND base_offset = ANY(%(offsets)s::bigint[]) ORDER BY base_offset
"""
UPDATE_CLAIMS = """
SELECT rejected, messages FROM segment_update_claims(
    %(incarnation)s::bigint, %(segment_id)s::bigint, %(subscription)s::text, %(session)s::text,
    %(firsts)s::bigint[], %(ends)s::bigint[], %(due_in_seconds)s::float8,
    %(keep_claims)s::boolean, %(delivery_decrement)s::integer)
"""

# Statistics

STATS = """
SELECT l.start_offset, segment_end_offset(l), l.end_offset IS NOT NULL,
       coalesce((SELECT b.end_bytes FROM segment_batch b
                 WHERE b.log_id = l.log_id ORDER BY b.base_offset DESC LIMIT 1)
              - (SELECT b.end_bytes - octet_length(b.payload) FROM segment_batch b
                 WHERE b.log_id = l.log_id ORDER BY b.base_offset LIMIT 1), 0),
       floor(extract(epoch FROM l.created_at) * 1000)::bigint,
       floor(extract(epoch FROM l.terminated_at) * 1000)::bigint
FROM segment_log l WHERE l.incarnation = %(incarnation)s AND l.segment_id = %(segment_id)s
"""
SIZES = """
SELECT l.segment_id, coalesce((SELECT b.end_bytes FROM segment_batch b
                               WHERE b.log_id = l.log_id ORDER BY b.base_offset DESC LIMIT 1)
                            - (SELECT b.end_bytes - octet_length(b.payload) FROM segment_batch b
                               WHERE b.log_id = l.log_id ORDER BY b.base_offset LIMIT 1), 0)
FROM segment_log l WHERE l.incarnation = %(incarnation)s
"""
# If the position was trimmed, count only the acknowledged messages that are still retained.
BACKLOGS = """
SELECT l.segment_id, c.subscription, at.position,
       CASE WHEN at.position >= l.start_offset THEN at.frontier - at.position - at.pending
            ELSE greatest(0, at.frontier - l.start_offset) - coalesce((
                SELECT sum(p.end_offset - greatest(p.first_offset, l.start_offset)) FROM segment_pending p
                WHERE p.cursor_id = c.cursor_id AND p.end_offset > l.start_offset), 0)::bigint END,
       l.start_offset, segment_end_offset(l), l.end_offset IS NOT NULL
FROM segment_log l JOIN segment_cursor c ON c.log_id = l.log_id
CROSS JOIN LATERAL segment_current_position(c.cursor_id) AS at
WHERE l.incarnation = %(incarnation)s
  AND (%(subscription)s::text IS NULL OR split_part(c.subscription, '/', 1) = %(subscription)s)
ORDER BY l.segment_id, c.subscription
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
        SELECT b.base_offset, b.end_bytes - octet_length(b.payload) AS before_bytes FROM segment_batch b
        WHERE b.log_id = l.log_id AND b.base_offset >= segment_batch_at(l.log_id, at.position)
        ORDER BY b.base_offset LIMIT 1
    ) b
) AS next
WHERE l.incarnation = %(incarnation)s
  AND (%(subscription)s::text IS NULL OR split_part(c.subscription, '/', 1) = %(subscription)s)
ORDER BY l.segment_id, c.subscription
"""
# Children inherit their parents' sequences, so terminated logs can be skipped.
LAST_SEQUENCES = """
SELECT seq.producer, max(seq.last_sequence)
FROM segment_log l CROSS JOIN LATERAL segment_all_sequences(l.log_id) AS seq
WHERE l.incarnation = %(incarnation)s AND l.end_offset IS NULL AND seq.last_sequence >= 0
GROUP BY seq.producer ORDER BY seq.producer LIMIT %(limit)s
"""
