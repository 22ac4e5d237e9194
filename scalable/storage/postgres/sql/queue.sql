-- Queue dispatch: sessions claim messages from a shared cursor for a limited time.
--
-- A claim is a pending range (see cursors.sql) that has a session. Queries for claims compare `cursor_id + 0` and
-- `first_offset + 0`, which only the index of claims has. They therefore visit no waiting job.

-- Convert a delivery time to a timestamp, capped at the year 9999 to avoid overflow.
CREATE FUNCTION segment_due_at(deliver_at_ms bigint) RETURNS timestamptz
LANGUAGE sql IMMUTABLE STRICT AS $$
    SELECT to_timestamp(least(deliver_at_ms, 253402300799000) / 1000.0)
$$;

-- A claim's `session` is the session's id, followed by `@` and the Unix time of the claim in milliseconds. A column for that
-- time would break the calls that run during an upgrade, and a table would cost each claim a row.
CREATE FUNCTION segment_stamp_session(session_id text, claimed_at timestamptz) RETURNS text LANGUAGE sql STABLE AS $$
    SELECT session_id || '@' || (date_part('epoch', claimed_at) * 1000)::bigint::text
$$;

CREATE FUNCTION segment_session_id(session text) RETURNS text LANGUAGE sql IMMUTABLE AS $$
    SELECT split_part(session, '@', 1)
$$;

-- Return NULL for a transaction's claim, and for a claim from before the upgrade that added the time.
CREATE FUNCTION segment_claimed_at_ms(session text) RETURNS bigint LANGUAGE sql IMMUTABLE AS $$
    SELECT nullif(split_part(session, '@', 2), '')::bigint
$$;

-- Return a cursor's claims that start in [low, high), including the expired claims.
CREATE FUNCTION segment_list_claims(p_cursor_id bigint, low bigint, high bigint) RETURNS SETOF segment_pending
LANGUAGE plpgsql STABLE
SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off SET jit = off
SET plan_cache_mode = force_generic_plan AS $$
BEGIN
    RETURN QUERY
    SELECT * FROM segment_pending p
    WHERE p.session IS NOT NULL AND p.cursor_id + 0 = p_cursor_id AND p.first_offset + 0 >= low AND p.first_offset + 0 < high;
END
$$;

-- Find out which offsets a queue has acknowledged, within a bounded sample. The sample has the `wanted` offsets and
-- three pages of pending ranges: the first page, the last page, and the page from page_start.
-- Return the sample, its acknowledged offsets, and the start of the next page, or 0 after the last page.
CREATE FUNCTION segment_sample_acknowledged(
    p_log_id bigint, state segment_position, wanted int8multirange, page_start bigint, page_size integer,
    OUT examined int8multirange, OUT acknowledged int8multirange, OUT next_start bigint
) LANGUAGE plpgsql STABLE
SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off SET jit = off
SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    low bigint;
BEGIN
    examined := wanted + multirange(int8range((
        SELECT p.first_offset FROM segment_pending p WHERE p.cursor_id = state.cursor_id AND p.first_offset >= state.position
        ORDER BY p.first_offset DESC OFFSET page_size LIMIT 1), NULL));
    FOREACH low IN ARRAY ARRAY[0, page_start] LOOP
        SELECT p.first_offset INTO next_start FROM segment_pending p
        WHERE p.cursor_id = state.cursor_id AND p.first_offset >= greatest(low, state.position)
        ORDER BY p.first_offset OFFSET page_size LIMIT 1;
        examined := examined + multirange(int8range(low, next_start));
    END LOOP;

    next_start := coalesce(next_start, 0);
    acknowledged := examined * multirange(int8range(0, state.frontier));
    acknowledged := acknowledged - (
        SELECT coalesce(range_agg(int8range(p.first_offset, p.end_offset)), '{}') FROM unnest(acknowledged) AS part, LATERAL (
            SELECT * FROM segment_pending
            WHERE cursor_id = state.cursor_id AND first_offset < upper(part)
              AND first_offset >= (SELECT greatest(state.position, segment_batch_at(p_log_id, lower(part))))
            ORDER BY first_offset OFFSET 0) AS p);
END
$$;

-- Lock a subscription's cursors and return their ids in the order of segment_ids, with NULL for a missing or busy cursor.
-- With `wait`, wait for the first cursor, but for no other. The caller holds no other lock during that wait, so any
-- order is free of deadlocks. If the first cursor is not available, lock no cursor.
CREATE FUNCTION segment_lock_queue_cursors(p_incarnation bigint, p_subscription text, segment_ids bigint[], wait boolean)
RETURNS bigint[] LANGUAGE plpgsql AS $$
DECLARE
    first_log bigint := (SELECT l.log_id FROM segment_log l WHERE l.incarnation = p_incarnation AND l.segment_id = segment_ids[1]);
    first_id  bigint;
BEGIN
    IF wait THEN
        SELECT c.cursor_id INTO first_id FROM segment_cursor c
        WHERE c.subscription = p_subscription AND c.log_id = first_log FOR NO KEY UPDATE;
    ELSE
        SELECT c.cursor_id INTO first_id FROM segment_cursor c
        WHERE c.subscription = p_subscription AND c.log_id = first_log FOR NO KEY UPDATE SKIP LOCKED;
    END IF;

    IF first_id IS NULL OR cardinality(segment_ids) = 1 THEN
        RETURN ARRAY[first_id];
    END IF;

    RETURN first_id || ARRAY(
        SELECT (
            SELECT c.cursor_id FROM segment_cursor c
            WHERE c.subscription = p_subscription AND c.log_id = (
                SELECT l.log_id FROM segment_log l WHERE l.incarnation = p_incarnation AND l.segment_id = other.id)
            FOR NO KEY UPDATE SKIP LOCKED)
        FROM unnest(segment_ids[2:]) AS other (id));
END
$$;

-- Return the ids of the sealed segments that a queue has fully acknowledged, and those of all segments.
CREATE FUNCTION segment_list_drained(p_incarnation bigint, p_subscription text, OUT drained int8multirange, OUT retained int8multirange)
LANGUAGE plpgsql STABLE
SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off SET jit = off
SET plan_cache_mode = force_generic_plan AS $$
BEGIN
    SELECT coalesce(range_agg(ids) FILTER (WHERE l.end_offset <= (
               SELECT p.position FROM segment_position p WHERE p.cursor_id = (
                   SELECT c.cursor_id FROM segment_cursor c
                   WHERE c.log_id = l.log_id AND c.subscription = p_subscription AND c.hash_start = 0)
               ORDER BY p.incarnation DESC, p.position DESC, p.revision DESC LIMIT 1)), '{}'),
           coalesce(range_agg(ids), '{}')
    INTO drained, retained FROM segment_log l, int8range(l.segment_id, l.segment_id + 1) AS ids
    WHERE l.incarnation = p_incarnation;
END
$$;

-- Like segment_batch_row, this only gives names to positions. The defaults describe a range that was never claimed.
CREATE FUNCTION segment_pending_row(
    cursor_id bigint, first_offset bigint, end_offset bigint, batch_offset bigint, due_at timestamptz,
    deliveries integer DEFAULT 0, session text DEFAULT NULL, consumer text DEFAULT NULL,
    reported boolean DEFAULT true, unreported integer DEFAULT 0, key_id bigint DEFAULT NULL
) RETURNS segment_pending LANGUAGE sql IMMUTABLE AS $$
    SELECT ROW(
        cursor_id, first_offset, end_offset, batch_offset, due_at,
        deliveries, session, consumer, reported, unreported, key_id)::segment_pending
$$;

-- The next three functions are the queries of segment_claim. PostgreSQL inlines them, so they cost no call.

-- Return the log and the newest state of each locked cursor, and whether the cursor has a range that is due.
-- `slot` is the cursor's place in the arguments, from 0.
CREATE FUNCTION segment_claim_targets(p_incarnation bigint, segment_ids bigint[], cursor_ids bigint[], started_at timestamptz)
RETURNS TABLE (slot bigint, log segment_log, state segment_position, state_ctid tid, has_due boolean, has_schemas boolean)
LANGUAGE sql STABLE AS $$
    SELECT locked.i - 1, stored.log, newest.state, newest.ctid,
           newest.ranges > 0 AND (
               SELECT true FROM segment_pending p
               WHERE p.cursor_id = locked.id AND p.due_at BETWEEN newest.due_floor AND started_at
               ORDER BY p.due_at LIMIT 1),
           EXISTS (SELECT FROM scalable_topicschema s WHERE s.topic_id = p_incarnation)
    FROM unnest(cursor_ids) WITH ORDINALITY AS locked (id, i),
    LATERAL (SELECT p AS state, p.ctid, p.ranges, p.due_floor FROM segment_position p WHERE p.cursor_id = locked.id
             ORDER BY p.incarnation DESC, p.position DESC, p.revision DESC LIMIT 1) AS newest,
    LATERAL (SELECT l AS log FROM segment_log l
             WHERE l.incarnation = p_incarnation AND l.segment_id = segment_ids[locked.i] LIMIT 1) AS stored
$$;

-- Return the pending ranges that are due, the oldest first: expired claims, retries and delayed jobs.
-- A batch that the node has `cached` comes with its message_bytes instead of its payload.
CREATE FUNCTION segment_due_ranges(p_log_id bigint, p_cursor_id bigint, due_floor timestamptz, started_at timestamptz, cached jsonb)
RETURNS TABLE (
    first_offset bigint, end_offset bigint, batch_offset bigint, due_at timestamptz, deliveries integer, session text,
    count integer, appended_at timestamptz, message_bytes bigint, payload bytea, location jsonb, unreported integer
) LANGUAGE sql STABLE AS $$
    SELECT p.first_offset, p.end_offset, p.batch_offset, p.due_at, p.deliveries, p.session, b.count, b.appended_at,
           (cached -> b.base_offset::text)::bigint,
           CASE WHEN cached -> b.base_offset::text IS NULL THEN coalesce(b.payload, segment_payload(b.payload_table, b.payload_id), '') END,
           segment_location(b.log_id, b.ledger_id, b.entry_id, b.entry_bytes, b.checksum),
           p.unreported + (NOT p.reported)::integer
    FROM segment_pending p, LATERAL (
        SELECT * FROM segment_batch b WHERE b.log_id = p_log_id AND b.base_offset = p.batch_offset LIMIT 1) AS b
    WHERE p.cursor_id = p_cursor_id AND p.due_at >= due_floor AND p.due_at <= started_at
    ORDER BY p.due_at, p.first_offset
$$;

-- Return the batches that have messages from a cursor's frontier on. `cached` is as in segment_due_ranges.
CREATE FUNCTION segment_unclaimed_batches(p_log_id bigint, p_subscription text, frontier bigint, max_batches integer, cached jsonb)
RETURNS TABLE (
    base_offset bigint, count integer, deliver_at_ms bigint, appended_at timestamptz,
    message_bytes bigint, payload bytea, location jsonb, outcome text, is_excluded boolean
) LANGUAGE sql STABLE AS $$
    SELECT b.base_offset, b.count, b.deliver_at_ms, b.appended_at,
           (cached -> b.base_offset::text)::bigint,
           CASE WHEN cached -> b.base_offset::text IS NULL THEN coalesce(b.payload, segment_payload(b.payload_table, b.payload_id), '') END,
           segment_location(b.log_id, b.ledger_id, b.entry_id, b.entry_bytes, b.checksum),
           segment_batch_outcome(b.log_id, b.base_offset, b.transaction_id),
           CASE WHEN EXISTS (SELECT FROM segment_target t WHERE t.log_id = p_log_id AND t.end_offset > frontier)
               THEN segment_is_excluded(b.log_id, p_subscription, b.base_offset) END
    FROM segment_batch b
    WHERE b.log_id = p_log_id AND b.base_offset + b.count > frontier AND b.base_offset >= coalesce((
        SELECT a.base_offset FROM segment_batch a WHERE a.log_id = p_log_id AND a.base_offset <= frontier
        ORDER BY a.base_offset DESC LIMIT 1), frontier)
    ORDER BY b.base_offset LIMIT max_batches
$$;

-- Claim messages from several segments, in the given order, until max_messages or max_bytes is reached.
-- `claimants` is a list of Claimant objects. In each segment, a claimant continues where the previous claimant
-- reached its limit. The first claimant may also carry ClaimRequest.cached, the batches whose payloads the node
-- already has.
--
-- Return a row for each claimed range, and then a row without a range that describes the segment's cursor. Consecutive
-- ranges of a batch carry the payload once. The new rows of all segments are inserted together at the end, because
-- a statement costs more than a row.
CREATE FUNCTION segment_claim(
    p_incarnation bigint, p_subscription text, segment_ids bigint[], claimants jsonb,
    max_messages bigint, max_bytes bigint, max_ranges integer, max_ahead integer, wait boolean
) RETURNS TABLE (
    claimed_segment_id bigint, batch_base bigint, batch_count integer, batch_payload bytea, batch_location jsonb,
    batch_stamp bigint, claimant integer, claim_first bigint, claim_end bigint, delivery_count integer, unreported_count integer,
    cursor_incarnation bigint, at_end boolean, drained boolean, next_due_seconds float8, has_more boolean, schema_version integer
) LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off SET jit = off
SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    cursor_ids  bigint[] := segment_lock_queue_cursors(p_incarnation, p_subscription, segment_ids, wait);
    started_at  timestamptz := clock_timestamp();
    messages    bigint := greatest(max_messages, 1);
    bytes       bigint := max_bytes;
    is_full     boolean := false;
    taken       bigint[] := '{}';
    new_pending segment_pending[] := '{}';
    new_states  segment_position[] := '{}';
    old_states  tid[] := '{}';
    target      record;
    slot        integer;
    taker       jsonb;
    cached      jsonb;
    range_bytes bigint;
    candidate   record;
    log         segment_log;
    state       segment_position;
    now_at      timestamptz;
    lease_end   timestamptz;
    next_due_at timestamptz;
    allowed     bigint;
    remaining   bigint;
    scanned     integer;
    schema_period tstzrange := 'empty';
BEGIN
    FOR target IN SELECT * FROM segment_claim_targets(p_incarnation, segment_ids, cursor_ids, started_at) LOOP
        slot := target.slot;
        log := target.log;
        state := target.state;

        -- Only claims count towards max_ranges, or waiting jobs would stop the queue. `undelivered` estimates the
        -- ranges without a claim. Only this function maintains the estimate, so count the claims when the limit is near.
        state.undelivered := least(state.undelivered, state.ranges);
        IF state.ranges - state.undelivered + max_ahead >= max_ranges THEN
            SELECT state.ranges - count(*) INTO state.undelivered
            FROM segment_list_claims(state.cursor_id, state.position, state.frontier);
        END IF;

        -- If the clock was set back, due_floor is in the future. New claims then start at due_floor, until clock.sql
        -- corrects them. Whether a range is due still depends only on the clock.
        now_at := greatest(started_at, state.due_floor);
        remaining := NULL;
        scanned := 0;
        next_due_at := NULL;
        claimed_segment_id := log.segment_id;
        cached := claimants #> ARRAY['0', 'cached', log.segment_id::text];

        FOR turn IN 0 .. jsonb_array_length(claimants) - 1 LOOP
            claimant := turn;
            taker := claimants -> turn;
            allowed := least(taker['permits'][slot]::bigint, taker['max_messages']::bigint - coalesce(taken[turn], 0), messages);
            CONTINUE WHEN allowed <= 0;
            remaining := allowed;
            lease_end := now_at + make_interval(secs => taker['lease_seconds'][slot]::float8);

            -- First claim the pending ranges that are due.
            IF target.has_due THEN
                FOR candidate IN SELECT * FROM segment_due_ranges(log.log_id, state.cursor_id, state.due_floor, started_at, cached) LOOP
                    state.due_floor := candidate.due_at;

                    -- Stop at a range that exceeds the bytes, unless it is the first.
                    batch_payload := CASE WHEN candidate.batch_offset IS DISTINCT FROM batch_base THEN candidate.payload END;
                    batch_location := CASE WHEN batch_payload IS NOT NULL THEN candidate.location END;
                    range_bytes := coalesce(segment_location_bytes(batch_location), octet_length(batch_payload),
                                            candidate.message_bytes * least(candidate.end_offset - candidate.first_offset, remaining));
                    is_full := bytes < max_bytes AND (range_bytes > bytes) IS TRUE;
                    EXIT WHEN is_full;
                    bytes := bytes - coalesce(range_bytes, 0);

                    -- Describe the range.
                    batch_base := candidate.batch_offset;
                    batch_count := candidate.count;
                    batch_stamp := CASE WHEN log.stamped THEN segment_microseconds(candidate.appended_at) ELSE 0 END;
                    IF target.has_schemas AND NOT schema_period @> candidate.appended_at THEN
                        SELECT * INTO schema_version, schema_period FROM segment_schema_period(p_incarnation, candidate.appended_at);
                    END IF;
                    claim_first := candidate.first_offset;
                    claim_end := least(candidate.end_offset, claim_first + remaining);
                    delivery_count := candidate.deliveries + 1;
                    unreported_count := candidate.unreported;

                    -- Give it to the claimant. The rest of a longer range stays due.
                    state := segment_split_pending(state, log.log_id, claim_end);
                    state.undelivered := greatest(0, state.undelivered - (candidate.session IS NULL AND claim_end = candidate.end_offset)::integer);
                    UPDATE segment_pending p
                    SET session = segment_stamp_session(taker['sessions'] ->> slot, started_at), consumer = taker ->> 'consumer',
                        due_at = lease_end, deliveries = delivery_count, reported = false, unreported = unreported_count
                    WHERE p.cursor_id = state.cursor_id AND p.first_offset = claim_first;
                    RETURN NEXT;
                    remaining := remaining - (claim_end - claim_first);
                    EXIT WHEN remaining = 0;
                END LOOP;
            END IF;

            -- Then claim new messages from the frontier.
            IF remaining > 0 AND NOT is_full THEN
                state.due_floor := now_at;
                delivery_count := 1;
                unreported_count := 0;
                FOR candidate IN
                    SELECT * FROM segment_unclaimed_batches(log.log_id, p_subscription, state.frontier, max_ahead - scanned, cached)
                LOOP
                    EXIT WHEN state.ranges - state.undelivered >= max_ranges OR candidate.outcome = 'open';
                    claim_first := greatest(candidate.base_offset, state.frontier);
                    claim_end := candidate.base_offset + candidate.count;

                    -- Pass a batch that this subscription never gets.
                    IF candidate.outcome = 'aborted' OR candidate.is_excluded THEN
                        state.frontier := claim_end;
                        state.position := CASE WHEN state.ranges = 0 THEN claim_end ELSE state.position END;
                        scanned := scanned + 1;
                        CONTINUE;
                    END IF;

                    IF segment_due_at(candidate.deliver_at_ms) > started_at THEN
                        -- A delayed batch becomes a pending range without a claim.
                        next_due_at := least(next_due_at, segment_due_at(candidate.deliver_at_ms));
                        state.undelivered := state.undelivered + 1;
                        new_pending := new_pending || segment_pending_row(
                            cursor_id => state.cursor_id, first_offset => claim_first, end_offset => claim_end,
                            batch_offset => candidate.base_offset, due_at => greatest(segment_due_at(candidate.deliver_at_ms), now_at));
                    ELSE
                        -- Stop at a range that exceeds the bytes, unless it is the first.
                        batch_payload := CASE WHEN candidate.base_offset IS DISTINCT FROM batch_base THEN candidate.payload END;
                        batch_location := CASE WHEN batch_payload IS NOT NULL THEN candidate.location END;
                        range_bytes := coalesce(segment_location_bytes(batch_location), octet_length(batch_payload),
                                                candidate.message_bytes * least(claim_end - claim_first, remaining));
                        is_full := bytes < max_bytes AND (range_bytes > bytes) IS TRUE;
                        EXIT WHEN is_full;
                        bytes := bytes - coalesce(range_bytes, 0);

                        -- Describe the range.
                        batch_base := candidate.base_offset;
                        batch_count := candidate.count;
                        batch_stamp := CASE WHEN log.stamped THEN segment_microseconds(candidate.appended_at) ELSE 0 END;
                        IF target.has_schemas AND NOT schema_period @> candidate.appended_at THEN
                            SELECT * INTO schema_version, schema_period FROM segment_schema_period(p_incarnation, candidate.appended_at);
                        END IF;
                        claim_end := least(claim_end, claim_first + remaining);

                        -- Give it to the claimant. The rest of a longer batch stays beyond the frontier.
                        new_pending := new_pending || segment_pending_row(
                            cursor_id => state.cursor_id, first_offset => claim_first, end_offset => claim_end,
                            batch_offset => batch_base, due_at => lease_end, deliveries => 1, reported => false,
                            session => segment_stamp_session(taker['sessions'] ->> slot, started_at), consumer => taker ->> 'consumer');
                        RETURN NEXT;
                        remaining := remaining - (claim_end - claim_first);
                    END IF;

                    state.frontier := claim_end;
                    state.ranges := state.ranges + 1;
                    state.pending := state.pending + claim_end - claim_first;
                    scanned := scanned + 1;
                    EXIT WHEN remaining = 0;
                END LOOP;
            END IF;

            taken[turn] := coalesce(taken[turn], 0) + allowed - remaining;
            messages := messages - (allowed - remaining);
            EXIT WHEN remaining > 0;
        END LOOP;
        CONTINUE WHEN remaining IS NULL;  -- No claimant has room for this segment's messages.

        IF state.ranges > 0 OR state.position > (target.state).position THEN
            state.revision := state.revision + 1;
            new_states := new_states || state;
            old_states := old_states || target.state_ctid;
        END IF;

        -- Return the row that describes the cursor.
        cursor_incarnation := state.incarnation;
        at_end := log.end_offset IS NOT NULL AND state.frontier >= log.end_offset;
        drained := at_end AND state.ranges = 0;
        has_more := remaining = 0 OR is_full OR scanned = max_ahead;
        IF batch_base IS NOT NULL OR state.ranges = 0 THEN
            next_due_seconds := NULL;
        ELSIF has_more THEN
            next_due_seconds := 0;
        ELSE
            next_due_seconds := greatest(0, extract(epoch FROM least(next_due_at, (
                SELECT p.due_at FROM segment_pending p
                WHERE p.cursor_id = state.cursor_id AND p.due_at >= state.due_floor ORDER BY p.due_at LIMIT 1)) - started_at));
        END IF;

        batch_base := NULL;
        batch_payload := NULL;
        RETURN NEXT;
        EXIT WHEN messages = 0 OR is_full OR cardinality(new_pending) >= max_ahead;
    END LOOP;

    IF cardinality(new_states) > 0 THEN
        INSERT INTO segment_pending SELECT * FROM unnest(new_pending);
        INSERT INTO segment_position SELECT * FROM unnest(new_states);
        DELETE FROM segment_position p WHERE p.ctid = ANY (old_states);
    END IF;
END
$$;

-- Acknowledge dispatched messages in several distinct segments, and return the ids of the segments that were written.
-- A segment is left out if its cursor is missing, busy or reset, or if its offsets reach beyond the frontier or
-- include a revoked claim (see revoked_claims.sql).
CREATE FUNCTION segment_acknowledge_claims(
    p_incarnation bigint, p_subscription text, segment_ids bigint[], cursor_incarnations bigint[], offsets int8multirange[],
    wait boolean
) RETURNS bigint[] LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off SET jit = off
SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    cursor_ids  bigint[] := segment_lock_queue_cursors(p_incarnation, p_subscription, segment_ids, wait);
    written     bigint[] := '{}';
    old_pending tid[] := '{}';
    new_pending segment_pending[] := '{}';
    old_states  tid[] := '{}';
    new_states  segment_position[] := '{}';
    hit         record;
    state       segment_position;
    piece       segment_pending;
    rest        int8range;
BEGIN
    -- Visit the pending ranges that overlap the offsets, by segment and then by offset.
    FOR hit IN
        SELECT locked.i, newest.state, newest.ctid AS state_ctid, overlapping.piece, overlapping.ctid
        FROM unnest(cursor_ids) WITH ORDINALITY AS locked (id, i)
        CROSS JOIN LATERAL (
            SELECT p AS state, p.ctid, p.incarnation, p.position, p.frontier FROM segment_position p
            WHERE p.cursor_id = locked.id ORDER BY p.incarnation DESC, p.position DESC, p.revision DESC LIMIT 1) AS newest
        LEFT JOIN LATERAL (
            SELECT matched.* FROM unnest(offsets[locked.i]) AS acknowledged, LATERAL (
                SELECT p AS piece, p.ctid FROM segment_pending p
                WHERE p.cursor_id = locked.id AND p.first_offset < upper(acknowledged) AND p.end_offset > lower(acknowledged)
                  AND p.first_offset >= coalesce((
                      SELECT a.first_offset FROM segment_pending a
                      WHERE a.cursor_id = locked.id AND a.first_offset BETWEEN newest.position AND lower(acknowledged)
                      ORDER BY a.first_offset DESC LIMIT 1), newest.position)
                ORDER BY p.first_offset) AS matched
            OFFSET 0) AS overlapping ON true
        WHERE newest.incarnation = cursor_incarnations[locked.i] AND offsets[locked.i] <@ int8range(0, newest.frontier)
          AND (SELECT true FROM segment_revoked_claim r
               WHERE r.cursor_id = locked.id AND r.cursor_incarnation = newest.incarnation
                 AND r.offsets && segment_acknowledge_claims.offsets[locked.i] LIMIT 1) IS NULL
    LOOP
        IF state.cursor_id IS DISTINCT FROM cursor_ids[hit.i] THEN
            state := hit.state;
            written := written || segment_ids[hit.i];
            old_states := old_states || hit.state_ctid;
        END IF;

        IF hit.ctid IS NOT NULL AND hit.ctid IS DISTINCT FROM old_pending[cardinality(old_pending)] THEN
            piece := hit.piece;
            old_pending := old_pending || hit.ctid;
            state.ranges := state.ranges - 1;
            state.pending := state.pending - (piece.end_offset - piece.first_offset);

            -- The unacknowledged rest of the range stays pending.
            IF NOT int8range(piece.first_offset, piece.end_offset) <@ offsets[hit.i] THEN
                FOR rest IN SELECT unnest(multirange(int8range(piece.first_offset, piece.end_offset)) - offsets[hit.i]) LOOP
                    piece.first_offset := lower(rest);
                    piece.end_offset := upper(rest);
                    new_pending := new_pending || piece;
                    state.ranges := state.ranges + 1;
                    state.pending := state.pending + upper(rest) - lower(rest);
                END LOOP;
            END IF;
        END IF;
        new_states[cardinality(written)] := state;
    END LOOP;

    DELETE FROM segment_pending p WHERE p.ctid = ANY (old_pending);
    IF cardinality(new_pending) > 0 THEN
        INSERT INTO segment_pending SELECT * FROM unnest(new_pending);
    END IF;

    INSERT INTO segment_position (cursor_id, incarnation, revision, frontier, pending, ranges, undelivered, due_floor, position)
    SELECT s.cursor_id, s.incarnation, s.revision + 1, s.frontier, s.pending, s.ranges, s.undelivered, s.due_floor,
           CASE WHEN s.ranges = 0 THEN s.frontier ELSE (
               SELECT p.first_offset FROM segment_pending p
               WHERE p.cursor_id = s.cursor_id AND p.first_offset >= s.position ORDER BY p.first_offset LIMIT 1) END
    FROM unnest(new_states) AS s;
    DELETE FROM segment_position p WHERE p.ctid = ANY (old_states);
    RETURN written;
END
$$;

-- Renew (keep_claims) or release a session's claims in the given ranges, or all the session's claims if `firsts` is NULL.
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
            WHERE p.cursor_id + 0 = cursor.cursor_id AND p.session IS NOT NULL AND segment_session_id(p.session) = p_session
              AND p.first_offset + 0 >= greatest(firsts[i], state.position) AND p.first_offset + 0 < ends[i]
            RETURNING p.end_offset - p.first_offset AS count
        )
        SELECT coalesce(sum(held.count), 0) INTO changed FROM held;
        messages := messages + changed;
    END LOOP;

    PERFORM segment_save_position(before, state);
END
$$;

-- Apply a list of ClaimUpdate objects, whose ranges are given as `firsts` and `ends`, to the distinct segment_ids.
-- Return each update's index and number of messages. The updates of a missing or busy cursor are left out.
CREATE FUNCTION segment_update_queue_claims(p_incarnation bigint, p_subscription text, segment_ids bigint[], updates jsonb)
RETURNS TABLE (update_index bigint, message_count bigint) LANGUAGE plpgsql AS $$
DECLARE
    cursor_ids bigint[] := segment_lock_queue_cursors(p_incarnation, p_subscription, segment_ids, true);
    change     record;
BEGIN
    FOR change IN
        SELECT * FROM ROWS FROM (jsonb_to_recordset(updates) AS (
            segment_id bigint, session text, firsts bigint[], ends bigint[], due_in_seconds float8, keeps_claims boolean,
            delivery_decrement integer, is_reported boolean, error text, may_run boolean)) WITH ORDINALITY
    LOOP
        CONTINUE WHEN cursor_ids[array_position(segment_ids, change.segment_id)] IS NULL;
        update_index := change.ordinality - 1;
        message_count := (segment_update_claims(
            p_incarnation, change.segment_id, p_subscription, change.session, change.firsts, change.ends,
            change.due_in_seconds, change.keeps_claims, change.delivery_decrement, change.is_reported)).messages;
        IF message_count > 0 AND NOT change.keeps_claims AND (change.error IS NOT NULL OR change.due_in_seconds > 0) THEN
            PERFORM segment_record_failures(
                cursor_ids[array_position(segment_ids, change.segment_id)], change.firsts, change.ends,
                change.due_in_seconds, change.error, change.may_run);
        END IF;
        RETURN NEXT;
    END LOOP;
END
$$;
