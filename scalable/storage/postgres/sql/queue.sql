-- Queue dispatch: sessions claim messages from a shared cursor for a limited time.

-- Convert a delivery time to a timestamp, capped at the year 9999 to avoid overflow.
CREATE FUNCTION segment_due_at(deliver_at_ms bigint) RETURNS timestamptz
LANGUAGE sql IMMUTABLE STRICT AS $$
    SELECT to_timestamp(least(deliver_at_ms, 253402300799000) / 1000.0)
$$;

-- Claim messages for a session. The caller fetches the payloads separately, which keeps the lock short.
CREATE FUNCTION segment_claim(
    p_incarnation bigint, p_segment_id bigint, p_subscription text, p_session text, p_consumer text,
    max_messages bigint, max_bytes bigint, lease_seconds float8, max_ranges integer, max_ahead integer,
    OUT rejected boolean, OUT claimed_log_id bigint, OUT batch_offsets bigint[], OUT firsts bigint[], OUT ends bigint[],
    OUT delivery_counts integer[], OUT unreported_counts integer[], OUT cursor_incarnation bigint,
    OUT at_end boolean, OUT drained boolean, OUT next_due_seconds float8
) LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off AS $$
DECLARE
    log        segment_log;
    cursor     segment_cursor;
    before     segment_position;
    state      segment_position;
    now_at     timestamptz;
    lease_end  timestamptz;
    remaining  bigint := greatest(max_messages, 1);
    bytes      bigint := max_bytes;
    last_batch bigint := -1;
    scanned    integer := 0;
    claim_end  bigint;
    candidate  record;
BEGIN
    SELECT * INTO log FROM segment_log WHERE incarnation = p_incarnation AND segment_id = p_segment_id;
    SELECT * INTO cursor FROM segment_cursor c
    WHERE c.log_id = log.log_id AND c.subscription = p_subscription FOR NO KEY UPDATE;
    rejected := NOT FOUND;
    IF rejected THEN
        RETURN;
    END IF;
    before := segment_current_position(cursor.cursor_id);
    state := segment_discard_trimmed(before, log);
    now_at := greatest(clock_timestamp(), state.due_floor);  -- Tolerate a clock that jumps back.
    lease_end := now_at + make_interval(secs => lease_seconds);
    claimed_log_id := log.log_id;
    batch_offsets := '{}';
    firsts := '{}';
    ends := '{}';
    delivery_counts := '{}';
    unreported_counts := '{}';
    -- Claim pending ranges that are due.
    FOR candidate IN
        SELECT p.first_offset, p.end_offset, p.batch_offset, p.due_at, p.deliveries, octet_length(b.payload) AS size,
               p.unreported + (NOT p.reported)::integer AS unreported
        FROM segment_pending p JOIN segment_batch b ON b.log_id = log.log_id AND b.base_offset = p.batch_offset
        WHERE p.cursor_id = cursor.cursor_id AND p.due_at >= state.due_floor AND p.due_at <= now_at
        ORDER BY p.due_at, p.first_offset
    LOOP
        EXIT WHEN remaining = 0;  -- Leave due_floor alone: the previous range may be only partly claimed.
        state.due_floor := candidate.due_at;
        IF candidate.batch_offset <> last_batch THEN
            IF last_batch >= 0 AND candidate.size > bytes THEN
                remaining := 0;
            END IF;
            bytes := bytes - candidate.size;
            last_batch := candidate.batch_offset;
        END IF;
        EXIT WHEN remaining = 0;
        claim_end := least(candidate.end_offset, candidate.first_offset + remaining);
        state := segment_split_pending(state, log.log_id, claim_end);
        UPDATE segment_pending p
        SET session = p_session, consumer = p_consumer, due_at = lease_end, deliveries = candidate.deliveries + 1,
            reported = false, unreported = candidate.unreported
        WHERE p.cursor_id = cursor.cursor_id AND p.first_offset = candidate.first_offset;
        batch_offsets := batch_offsets || candidate.batch_offset;
        firsts := firsts || candidate.first_offset;
        ends := ends || claim_end;
        delivery_counts := delivery_counts || candidate.deliveries + 1;
        unreported_counts := unreported_counts || candidate.unreported;
        remaining := remaining - (claim_end - candidate.first_offset);
    END LOOP;
    IF remaining > 0 THEN
        state.due_floor := now_at;
    END IF;
    -- Claim new messages from the frontier. Delayed batches become pending without a claim.
    FOR candidate IN
        SELECT b.base_offset, greatest(b.base_offset, state.frontier) AS first_offset,
               b.base_offset + b.count AS end_offset,
               octet_length(b.payload) AS size, segment_due_at(b.deliver_at_ms) AS due_at
        FROM segment_batch b
        WHERE remaining > 0 AND b.log_id = log.log_id AND b.base_offset >= segment_batch_at(log.log_id, state.frontier)
          AND b.base_offset + b.count > state.frontier
        ORDER BY b.base_offset LIMIT max_ahead
    LOOP
        EXIT WHEN state.ranges >= max_ranges;
        claim_end := candidate.end_offset;
        IF candidate.due_at > now_at THEN
            INSERT INTO segment_pending
            VALUES (cursor.cursor_id, candidate.first_offset, claim_end, candidate.base_offset, candidate.due_at,
                    0, NULL, NULL);
        ELSE
            IF candidate.base_offset <> last_batch THEN
                EXIT WHEN last_batch >= 0 AND candidate.size > bytes;
                bytes := bytes - candidate.size;
                last_batch := candidate.base_offset;
            END IF;
            claim_end := least(claim_end, candidate.first_offset + remaining);
            INSERT INTO segment_pending VALUES (
                cursor.cursor_id, candidate.first_offset, claim_end, candidate.base_offset, lease_end, 1,
                p_session, p_consumer, false);
            batch_offsets := batch_offsets || candidate.base_offset;
            firsts := firsts || candidate.first_offset;
            ends := ends || claim_end;
            delivery_counts := delivery_counts || 1;
            unreported_counts := unreported_counts || 0;
            remaining := remaining - (claim_end - candidate.first_offset);
        END IF;
        state.frontier := claim_end;
        state.ranges := state.ranges + 1;
        state.pending := state.pending + claim_end - candidate.first_offset;
        scanned := scanned + 1;
        EXIT WHEN remaining = 0;
    END LOOP;
    state := segment_save_position(before, state);
    cursor_incarnation := state.incarnation;
    at_end := log.end_offset IS NOT NULL AND state.frontier >= log.end_offset;
    drained := at_end AND state.ranges = 0;
    IF cardinality(firsts) > 0 THEN
        RETURN;
    ELSIF scanned = max_ahead THEN
        next_due_seconds := 0;
    ELSIF state.ranges > 0 THEN
        next_due_seconds := greatest(0, extract(epoch FROM (
            SELECT p.due_at FROM segment_pending p
            WHERE p.cursor_id = cursor.cursor_id AND p.due_at >= state.due_floor ORDER BY p.due_at LIMIT 1) - now_at));
    END IF;
END
$$;

-- Renew (keep_claims) or release a session's claims in the given ranges, or all of them if `firsts` is NULL.
-- Return the number of messages affected.
CREATE FUNCTION segment_update_claims(
    p_incarnation bigint, p_segment_id bigint, p_subscription text, p_session text, firsts bigint[], ends bigint[],
    due_in_seconds float8, keep_claims boolean, delivery_decrement integer, p_reported boolean,
    OUT rejected boolean, OUT messages bigint
) LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off AS $$
DECLARE
    log     segment_log;
    cursor  segment_cursor;
    before  segment_position;
    state   segment_position;
    due     timestamptz;
    changed bigint;
BEGIN
    SELECT * INTO log FROM segment_log WHERE incarnation = p_incarnation AND segment_id = p_segment_id;
    SELECT * INTO cursor FROM segment_cursor c
    WHERE c.log_id = log.log_id AND c.subscription = p_subscription FOR NO KEY UPDATE;
    rejected := NOT FOUND;
    IF rejected THEN
        RETURN;
    END IF;
    before := segment_current_position(cursor.cursor_id);
    state := before;
    due := greatest(clock_timestamp(), state.due_floor) + make_interval(secs => due_in_seconds);
    IF firsts IS NULL THEN
        firsts := ARRAY[state.position];
        ends := ARRAY[state.frontier];
    END IF;
    messages := 0;
    FOR i IN 1 .. cardinality(firsts) LOOP
        state := segment_split_pending(state, log.log_id, firsts[i]);
        state := segment_split_pending(state, log.log_id, ends[i]);
        WITH held AS (
            UPDATE segment_pending p
            SET due_at = due, deliveries = p.deliveries - delivery_decrement, reported = p.reported OR p_reported,
                session = CASE WHEN keep_claims THEN p.session END, consumer = CASE WHEN keep_claims THEN p.consumer END
            WHERE p.cursor_id = cursor.cursor_id AND p.session = p_session
              AND p.first_offset >= greatest(firsts[i], state.position) AND p.first_offset < ends[i]
            RETURNING p.end_offset - p.first_offset AS count
        )
        SELECT coalesce(sum(held.count), 0) INTO changed FROM held;
        messages := messages + changed;
    END LOOP;
    PERFORM segment_save_position(before, state);
END
$$;
