-- Sizes and producers of one topic. These queries take longer to plan than to run. They are functions because
-- PostgreSQL keeps a function's plans.

CREATE FUNCTION segment_find_logs(p_incarnation bigint, segment_ids bigint[]) RETURNS SETOF segment_log
LANGUAGE plpgsql STABLE ROWS 20
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS $$
BEGIN
    RETURN QUERY
    SELECT l.* FROM unnest(segment_ids) AS wanted
    CROSS JOIN LATERAL (SELECT * FROM segment_log WHERE incarnation = p_incarnation AND segment_id = wanted OFFSET 0) AS l;
END
$$;

CREATE FUNCTION segment_sizes(p_incarnation bigint) RETURNS TABLE (segment bigint, size_bytes bigint)
LANGUAGE plpgsql STABLE
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS $$
BEGIN
    RETURN QUERY
    SELECT l.segment_id, l.kept_bytes + segment_bytes_from(l.log_id, l.start_offset)
    FROM segment_log l WHERE l.incarnation = p_incarnation;
END
$$;

-- Return the byte backlogs of the same cursors as segment_cursor_backlogs. pending_messages and pending_bytes cover all
-- pending ranges. The bytes are extrapolated from the first 1,000 ranges.
CREATE FUNCTION segment_usage(p_incarnation bigint, p_subscription text)
RETURNS TABLE (
    segment bigint, cursor_name text, next_batch bigint, bytes_ahead bigint, claimed bigint, pending_messages bigint,
    pending_bytes bigint, first_hash integer, last_hash integer
)
LANGUAGE plpgsql STABLE
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS $$
BEGIN
    RETURN QUERY
    SELECT l.segment_id, c.subscription::text, ahead, segment_bytes_from(l.log_id, ahead),
           CASE WHEN at.pending = 0 THEN 0 ELSE coalesce((
               SELECT sum(p.end_offset - p.first_offset) FROM segment_list_claims(c.cursor_id, at.position, at.frontier) AS p
               WHERE p.due_at > clock_timestamp()), 0) END::bigint,
           at.pending,
           CASE WHEN at.pending = 0 THEN 0 ELSE (
               SELECT coalesce(sum(b.messages * b.message_bytes) * at.pending / sum(b.messages), 0)
               FROM segment_list_pending(at, 1000) AS p, LATERAL (
                   SELECT p.end_offset - p.first_offset AS messages, segment_batch_bytes(b)::numeric / count AS message_bytes
                   FROM segment_batch b WHERE log_id = l.log_id AND base_offset = p.batch_offset LIMIT 1) b
           ) END::bigint,
           c.hash_start, c.hash_end
    FROM segment_log l
    -- OFFSET 0 forces one index lookup per log, however small the tables were when this was planned.
    CROSS JOIN LATERAL (SELECT * FROM segment_log_cursors(l.log_id, p_subscription) OFFSET 0) AS c
    CROSS JOIN LATERAL segment_current_position(c.cursor_id) AS at
    CROSS JOIN LATERAL greatest(l.start_offset, segment_batch_at(l.log_id, at.frontier)) AS ahead
    WHERE l.incarnation = p_incarnation
    ORDER BY l.segment_id, c.subscription, c.hash_start;
END
$$;

-- Return a page of the producers that have deduplication state, sorted by name and role.
CREATE FUNCTION segment_producers(p_incarnation bigint, p_limit bigint, p_offset bigint)
RETURNS TABLE (producer_name text, producer_role text, last_sequence bigint, expires text, used_at_ms bigint)
LANGUAGE plpgsql STABLE
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS $$
BEGIN
    RETURN QUERY
    SELECT p.name::text, p.role::text,
           (SELECT coalesce(max(segment_last_sequence(s)), -1) FROM segment_sequence s
            WHERE s.producer_id = p.producer_id),
           p.expiry::text, floor(extract(epoch FROM p.used_at) * 1000)::bigint
    FROM (SELECT * FROM segment_producer WHERE incarnation = p_incarnation
          ORDER BY name, role LIMIT p_limit OFFSET p_offset) p
    ORDER BY p.name, p.role;
END
$$;

-- Return the positions of a subscription whose cursors are not divided. This is much cheaper than segment_cursor_backlogs.
CREATE FUNCTION segment_group_positions(
    p_incarnation bigint, p_subscription text, OUT segment_ids json, OUT positions json, OUT unfinished_ids json,
    OUT trimmed_ids json
) LANGUAGE plpgsql STABLE
SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off SET jit = off
SET plan_cache_mode = force_generic_plan AS $$
BEGIN
    SELECT json_agg(l.segment_id), json_agg(at.position),
           json_agg(l.segment_id) FILTER (WHERE at.position < l.end_offset),
           json_agg(l.segment_id) FILTER (WHERE at.position < l.start_offset)
    INTO segment_ids, positions, unfinished_ids, trimmed_ids
    FROM segment_log l CROSS JOIN LATERAL (
        SELECT p.position FROM segment_position p WHERE p.cursor_id = (
            SELECT c.cursor_id FROM segment_cursor c
            WHERE c.log_id = l.log_id AND c.subscription = p_subscription AND c.hash_start = 0)
        ORDER BY p.incarnation DESC, p.position DESC LIMIT 1) AS at
    WHERE l.incarnation = p_incarnation;
END
$$;

-- Return when the longest held of a queue's first claims was made. A job that hangs soon is among the first.
CREATE FUNCTION segment_oldest_claim_ms(state segment_position, max_claims integer) RETURNS bigint
LANGUAGE plpgsql STABLE
SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off SET jit = off
SET plan_cache_mode = force_generic_plan AS $$
BEGIN
    RETURN (SELECT min(segment_claimed_at_ms(session)) FROM (
        SELECT p.session FROM segment_pending p
        WHERE p.session IS NOT NULL AND p.cursor_id + 0 = state.cursor_id AND p.first_offset + 0 >= state.position
        ORDER BY p.first_offset + 0 LIMIT max_claims) AS claims);
END
$$;
