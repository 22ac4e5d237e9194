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
SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off SET jit = off
SET plan_cache_mode = force_generic_plan AS $$
BEGIN
    RETURN QUERY
    SELECT l.segment_id, l.kept_bytes + bytes
    FROM segment_log l CROSS JOIN LATERAL segment_inline_bytes_from(l.log_id, l.start_offset) AS bytes
    WHERE l.incarnation = p_incarnation;
END
$$;

-- Return the offsets and sizes of a topic's logs. Unless NULL, p_segment_ids limits the logs.
-- A topic can have thousands of sealed logs, so these need no call of another function.
CREATE FUNCTION segment_stores(p_incarnation bigint, p_segment_ids bigint[])
RETURNS TABLE (
    segment bigint, log_start bigint, log_end bigint, terminated boolean, size_bytes bigint, created_at_ms bigint,
    terminated_at_ms bigint, stable_offset bigint, first_kept bigint
)
LANGUAGE plpgsql STABLE
SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off SET jit = off
SET plan_cache_mode = force_generic_plan AS $$
BEGIN
    RETURN QUERY
    SELECT l.segment_id, l.start_offset, bounds.log_end, l.end_offset IS NOT NULL, l.kept_bytes + bytes,
           floor(extract(epoch FROM l.created_at) * 1000)::bigint, floor(extract(epoch FROM l.terminated_at) * 1000)::bigint,
           coalesce(bounds.pin, bounds.log_end),
           CASE WHEN l.kept_bytes > 0 THEN segment_first_offset(l) ELSE l.start_offset END
    FROM (
        SELECT * FROM segment_log WHERE p_segment_ids IS NULL AND incarnation = p_incarnation
        UNION ALL
        SELECT chosen.* FROM unnest(p_segment_ids) AS wanted CROSS JOIN LATERAL (
            SELECT * FROM segment_log WHERE incarnation = p_incarnation AND segment_id = wanted OFFSET 0) AS chosen) AS l
    CROSS JOIN LATERAL (
        SELECT coalesce(l.end_offset, segment_end_offset(l)) AS log_end,
               (SELECT p.first_offset FROM transaction_participant p
                WHERE p.log_id = l.log_id AND p.first_offset >= l.pin_floor ORDER BY p.first_offset LIMIT 1) AS pin
        OFFSET 0) AS bounds
    CROSS JOIN LATERAL segment_inline_bytes_from(l.log_id, l.start_offset) AS bytes;
END
$$;

-- Return the lag of each cursor in these topics' sealed logs that no transaction or targeted message has reached.
-- The figures follow from the position alone, and hold only if `is_plain`: the cursor is undivided, has no pending
-- messages, and its next batch is not delayed.
CREATE FUNCTION segment_plain_lags(p_incarnations bigint[])
RETURNS TABLE (
    log bigint, topic bigint, cursor_name text, segment bigint, log_end bigint, backlog bigint, stored_at_ms bigint,
    is_plain boolean
)
LANGUAGE plpgsql STABLE
SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off SET jit = off
SET plan_cache_mode = force_generic_plan AS $$
BEGIN
    RETURN QUERY
    SELECT l.log_id, l.incarnation, c.subscription::text, l.segment_id, l.end_offset,
           greatest(0, l.end_offset - at.frontier), head.stored_at_ms,
           (c.hash_start, c.hash_end) = (0, 65535) AND (at.ranges, at.pending, at.set_aside) = (0, 0, 0)
               AND (head.deliver_at_ms > head.stored_at_ms) IS NOT TRUE
    FROM (
        SELECT * FROM segment_log s
        WHERE s.incarnation = ANY(p_incarnations) AND s.end_offset IS NOT NULL AND coalesce(
            (SELECT false FROM transaction_participant p WHERE p.log_id = s.log_id AND p.first_offset >= s.pin_floor LIMIT 1),
            (SELECT false FROM segment_aborted a WHERE a.log_id = s.log_id LIMIT 1),
            (SELECT false FROM segment_target t WHERE t.log_id = s.log_id LIMIT 1), true)
        OFFSET 0) AS l
    CROSS JOIN LATERAL (SELECT * FROM segment_cursor WHERE log_id = l.log_id OFFSET 0) AS c
    CROSS JOIN LATERAL (
        SELECT * FROM segment_position p
        WHERE p.cursor_id = c.cursor_id ORDER BY p.incarnation DESC, p.position DESC, p.revision DESC LIMIT 1) AS at
    LEFT JOIN LATERAL (
        SELECT (extract(epoch FROM b.appended_at) * 1000)::bigint AS stored_at_ms, b.deliver_at_ms FROM segment_batch b
        WHERE at.position < l.end_offset AND b.log_id = l.log_id AND b.base_offset <= at.position
        ORDER BY b.base_offset DESC LIMIT 1) AS head ON true;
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
