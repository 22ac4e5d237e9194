-- Cursors: create, acknowledge, seek and skip.
--
-- A subscription has one cursor per key range of a segment. p_hashes is the first and last hash of that key range.
--
-- A writer locks the segment_cursor row and loads the current segment_position into a variable. The writer passes
-- that state through the helper functions, and stores the result with segment_save_position.
--
-- Two terms differ from the Python code. See docs/reference/storage-schema.md.
--
-- * A *pending range* is a row of segment_pending: any unacknowledged offsets below a cursor's frontier, such as a
--   queue's claim. In this directory, "pending" always has this meaning.
-- * A *set-aside message* is a pending range with a key_id. The Python code calls only these "pending messages".

-- Store the first state of each cursor's incarnation. A position of NULL is the log's start offset.
-- Kept batches from the position on become pending ranges.
CREATE FUNCTION segment_start_cursors(cursor_ids bigint[], positions bigint[]) RETURNS void LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    kept  record;
    state segment_position;
BEGIN
    FOR kept IN
        WITH started AS MATERIALIZED (
            SELECT c.cursor_id, c.incarnation, c.log_id, l.start_offset, coalesce(target.at, l.start_offset) AS at
            FROM unnest(cursor_ids, positions) AS target (cursor_id, at),
            LATERAL (SELECT * FROM segment_cursor WHERE cursor_id = target.cursor_id OFFSET 0) AS c,
            LATERAL (SELECT start_offset FROM segment_log WHERE log_id = c.log_id OFFSET 0) AS l
        ), inserted AS (
            INSERT INTO segment_position (cursor_id, incarnation, position, frontier)
            SELECT cursor_id, incarnation, at, at FROM started
        )
        SELECT * FROM started WHERE at < start_offset
    LOOP
        state := segment_current_position(kept.cursor_id);
        PERFORM segment_save_position(state, segment_advance_frontier(state, kept.log_id, kept.start_offset));
    END LOOP;
END
$$;

-- Create a subscription's missing cursors. `positions` maps each segment id to a position, or to null for the start offset.
-- Return the ids of the segments that exist. FOR KEY SHARE blocks the deletion of a log, but not appends.
CREATE FUNCTION segment_create_cursors(p_incarnation bigint, p_subscription text, positions jsonb) RETURNS bigint[]
LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    log_ids     bigint[];
    segment_ids bigint[];
    cursor_ids  bigint[];
    offsets     bigint[];
BEGIN
    SELECT array_agg(log_id), array_agg(segment_id) INTO log_ids, segment_ids FROM (
        SELECT l.log_id, l.segment_id FROM segment_log l
        WHERE l.incarnation = p_incarnation AND l.segment_id = ANY (ARRAY(SELECT jsonb_object_keys(positions)::bigint))
        ORDER BY l.segment_id FOR KEY SHARE) AS locked;

    WITH added AS (
        INSERT INTO segment_cursor (log_id, subscription) SELECT unnest(log_ids), p_subscription
        ON CONFLICT ON CONSTRAINT segment_cursor_key DO NOTHING RETURNING cursor_id, log_id
    )
    SELECT array_agg(cursor_id),
           array_agg((positions ->> (SELECT l.segment_id::text FROM segment_log l WHERE l.log_id = added.log_id))::bigint)
    INTO cursor_ids, offsets FROM added;

    PERFORM segment_start_cursors(cursor_ids, offsets);
    RETURN coalesce(segment_ids, '{}');
END
$$;

-- Delete a subscription's cursors, or all cursors of the log if p_subscription is NULL. The first DELETE waits for
-- concurrent writers, so the later statements see the rows that those writers have added.
CREATE FUNCTION segment_delete_cursors(p_log_id bigint, p_subscription text) RETURNS void
LANGUAGE plpgsql VOLATILE SET enable_seqscan = off AS $$
DECLARE
    cursor_ids bigint[];
BEGIN
    WITH deleted AS (
        DELETE FROM segment_cursor
        WHERE log_id = p_log_id AND subscription = coalesce(p_subscription, subscription) RETURNING cursor_id
    )
    SELECT array_agg(cursor_id) INTO cursor_ids FROM deleted;
    DELETE FROM segment_pending WHERE cursor_id = ANY (cursor_ids);
    DELETE FROM segment_position WHERE cursor_id = ANY (cursor_ids);
END
$$;

-- Return a cursor's current state.
CREATE FUNCTION segment_current_position(p_cursor_id bigint) RETURNS segment_position
LANGUAGE plpgsql STABLE
SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off AS $$
DECLARE
    newest segment_position;
BEGIN
    SELECT * INTO newest FROM segment_position p
    WHERE p.cursor_id = p_cursor_id ORDER BY p.incarnation DESC, p.position DESC, p.revision DESC LIMIT 1;
    RETURN newest;
END
$$;

-- Return the *ordered position*, from which the owner of a key range reads. Unlike the cursor's position, the ordered
-- position moves past set-aside messages (see pending.sql).
CREATE FUNCTION segment_ordered_position(state segment_position) RETURNS bigint LANGUAGE sql IMMUTABLE AS $$
    SELECT greatest(state.position, state.passed)
$$;

-- Return the offsets that are neither acknowledged nor set aside.
CREATE FUNCTION segment_ordered_offsets(state segment_position) RETURNS int8multirange LANGUAGE plpgsql STABLE
SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off SET jit = off AS $$
BEGIN
    RETURN multirange(int8range(state.frontier, NULL)) + (
        SELECT coalesce(range_agg(int8range(p.first_offset, p.end_offset)), '{}') FROM (
            SELECT * FROM segment_pending
            WHERE cursor_id = state.cursor_id AND first_offset >= segment_ordered_position(state) AND key_id IS NULL
            ORDER BY first_offset LIMIT state.ranges - state.set_aside) AS p);
END
$$;

-- Return a cursor's first pending ranges by offset.
CREATE FUNCTION segment_list_pending(state segment_position, max_ranges integer) RETURNS SETOF segment_pending
LANGUAGE plpgsql STABLE ROWS 100
SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off SET jit = off
SET plan_cache_mode = force_generic_plan AS $$
BEGIN
    RETURN QUERY
    SELECT * FROM segment_pending p WHERE p.cursor_id = state.cursor_id AND p.first_offset >= state.position
    ORDER BY p.first_offset LIMIT least(max_ranges, state.ranges);
END
$$;

-- Return a cursor's pending ranges, starting with the earliest due time.
CREATE FUNCTION segment_list_due(state segment_position, max_ranges integer, only_set_aside boolean DEFAULT false)
RETURNS SETOF segment_pending LANGUAGE plpgsql STABLE ROWS 100
SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off SET jit = off
SET plan_cache_mode = force_generic_plan AS $$
BEGIN
    RETURN QUERY
    SELECT * FROM segment_pending p
    WHERE p.cursor_id = state.cursor_id AND p.due_at >= state.due_floor AND (p.key_id IS NOT NULL OR NOT only_set_aside)
    ORDER BY p.due_at, p.first_offset LIMIT max_ranges;
END
$$;

-- Replace a cursor's state. The new position is the first pending offset, or the frontier if none is pending.
CREATE FUNCTION segment_save_position(before segment_position, INOUT after segment_position) LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off AS $$
BEGIN
    after.position := after.frontier;
    IF after.ranges > 0 THEN
        SELECT p.first_offset INTO after.position FROM segment_pending p
        WHERE p.cursor_id = before.cursor_id AND p.first_offset >= before.position ORDER BY p.first_offset LIMIT 1;
    END IF;

    IF after.set_aside > 0 THEN
        after.passed := coalesce((
            SELECT p.first_offset FROM segment_pending p
            WHERE p.cursor_id = before.cursor_id AND p.first_offset >= segment_ordered_position(before) AND p.key_id IS NULL
              AND after.ranges > after.set_aside
            ORDER BY p.first_offset LIMIT 1), after.frontier);
        INSERT INTO segment_set_aside_cursor
        SELECT c.cursor_id, (SELECT l.incarnation FROM segment_log l WHERE l.log_id = c.log_id), c.subscription
        FROM segment_cursor c WHERE c.cursor_id = before.cursor_id ON CONFLICT DO NOTHING;
    ELSIF before.set_aside > 0 THEN
        DELETE FROM segment_set_aside_cursor c WHERE c.cursor_id = before.cursor_id;
    END IF;

    IF after IS NOT DISTINCT FROM before THEN
        RETURN;
    END IF;

    after.revision := CASE WHEN (after.incarnation, after.position) > (before.incarnation, before.position)
                           THEN 0 ELSE before.revision + 1 END;
    INSERT INTO segment_position SELECT after.*;
    DELETE FROM segment_position p
    WHERE p.cursor_id = before.cursor_id AND p.incarnation = before.incarnation
      AND p.position = before.position AND p.revision = before.revision;
END
$$;

-- Split the pending range that spans an offset, so that a range starts there.
CREATE FUNCTION segment_split_pending(INOUT state segment_position, p_log_id bigint, at_offset bigint)
LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off AS $$
DECLARE
    original segment_pending;
BEGIN
    IF state.ranges = 0 OR at_offset <= state.position OR at_offset >= state.frontier THEN
        RETURN;
    END IF;

    SELECT * INTO original FROM segment_pending p
    WHERE p.cursor_id = state.cursor_id AND p.first_offset >= segment_batch_at(p_log_id, at_offset - 1)
      AND p.first_offset < at_offset AND p.end_offset > at_offset;
    IF FOUND THEN
        UPDATE segment_pending p SET end_offset = at_offset
        WHERE p.cursor_id = original.cursor_id AND p.first_offset = original.first_offset;
        original.first_offset := at_offset;
        INSERT INTO segment_pending SELECT original.*;
        state.ranges := state.ranges + 1;
    END IF;
END
$$;

-- Remove [low, high) from the pending ranges, whether or not a session has claimed those offsets.
-- With by_owner, the owner of a key range is acknowledging, and the set-aside messages stay.
CREATE FUNCTION segment_remove_pending(
    INOUT state segment_position, p_log_id bigint, low bigint, high bigint, by_owner boolean DEFAULT false
) LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off AS $$
DECLARE
    messages    bigint;
    range_count integer;
    aside_count integer;
BEGIN
    IF by_owner THEN
        low := greatest(low, segment_ordered_position(state));
    END IF;
    IF state.ranges = 0 OR low >= least(high, state.frontier) THEN
        RETURN;
    END IF;

    state := segment_split_pending(state, p_log_id, low);
    state := segment_split_pending(state, p_log_id, high);

    WITH deleted AS (
        DELETE FROM segment_pending p
        WHERE p.cursor_id = state.cursor_id AND p.first_offset >= low AND p.first_offset < high
          AND (p.key_id IS NULL OR NOT by_owner)
        RETURNING p.end_offset - p.first_offset AS messages, p.key_id
    )
    SELECT coalesce(sum(deleted.messages), 0), count(*), count(deleted.key_id) INTO messages, range_count, aside_count FROM deleted;

    state.pending := state.pending - messages;
    state.ranges := state.ranges - range_count;
    state.set_aside := state.set_aside - aside_count;
END
$$;

-- Move the frontier forward to an offset. The messages in between become pending ranges without a claim, unless they
-- are aborted or excluded.
CREATE FUNCTION segment_advance_frontier(INOUT state segment_position, p_log_id bigint, p_offset bigint)
LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off AS $$
DECLARE
    messages    bigint;
    range_count integer;
BEGIN
    IF p_offset <= state.frontier THEN
        RETURN;
    END IF;

    WITH inserted AS (
        INSERT INTO segment_pending
        SELECT state.cursor_id, greatest(b.base_offset, state.frontier), least(b.base_offset + b.count, p_offset),
               b.base_offset, greatest(clock_timestamp(), state.due_floor, segment_due_at(b.deliver_at_ms)), 0, NULL, NULL
        FROM segment_batch b
        WHERE b.log_id = p_log_id AND b.base_offset >= segment_batch_at(p_log_id, state.frontier)
          AND b.base_offset < p_offset AND b.base_offset + b.count > state.frontier
          AND segment_batch_outcome(b.log_id, b.base_offset, b.transaction_id) IS DISTINCT FROM 'aborted'
          AND CASE WHEN EXISTS (SELECT FROM segment_target t WHERE t.log_id = p_log_id AND t.end_offset > state.frontier)
                   THEN NOT segment_is_excluded(
                       b.log_id, (SELECT c.subscription FROM segment_cursor c WHERE c.cursor_id = state.cursor_id), b.base_offset)
                   ELSE true END
        RETURNING first_offset, end_offset
    )
    SELECT coalesce(sum(end_offset - first_offset), 0), count(*) INTO messages, range_count FROM inserted;

    state.ranges := state.ranges + range_count;
    state.pending := state.pending + messages;
    state.frontier := p_offset;
END
$$;

-- Acknowledge [low, high).
CREATE FUNCTION segment_acknowledge_range(
    INOUT state segment_position, p_log_id bigint, low bigint, high bigint, by_owner boolean
) LANGUAGE plpgsql AS $$
BEGIN
    state := segment_advance_frontier(state, p_log_id, low);
    state := segment_remove_pending(state, p_log_id, low, high, by_owner);
    state.frontier := greatest(state.frontier, high);
END
$$;

-- Raise the generations of cursors. Lock the cursors by id, as a transaction with reservations does.
-- This is a loop, because a join would take quadratic time whenever the statistics predate the cursors.
CREATE FUNCTION segment_advance_generations(
    p_incarnation bigint, segment_ids bigint[], names text[], hash_starts integer[], generations bigint[]
) RETURNS void LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    target record;
BEGIN
    FOR target IN
        SELECT requested.generation, (
            SELECT c.cursor_id FROM segment_cursor c
            WHERE c.subscription = requested.name AND c.hash_start = requested.hash_start AND c.log_id = (
                SELECT l.log_id FROM segment_log l
                WHERE l.incarnation = p_incarnation AND l.segment_id = requested.segment_id)) AS cursor_id
        FROM unnest(segment_ids, names, hash_starts, generations) AS requested (segment_id, name, hash_start, generation)
        ORDER BY 2
    LOOP
        UPDATE segment_cursor SET generation = target.generation
        WHERE cursor_id = target.cursor_id AND generation < target.generation;
    END LOOP;
END
$$;

-- Lock a cursor and count its unacknowledged messages below an offset.
CREATE FUNCTION segment_count_unacknowledged(
    p_incarnation bigint, p_segment_id bigint, p_subscription text, p_hashes integer[], high bigint
) RETURNS bigint LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off AS $$
DECLARE
    cursor segment_cursor;
    state  segment_position;
BEGIN
    SELECT * INTO cursor FROM segment_cursor c WHERE c.subscription = p_subscription
      AND (c.hash_start, c.hash_end) = (p_hashes[1], p_hashes[2]) AND c.log_id = (
        SELECT l.log_id FROM segment_log l WHERE l.incarnation = p_incarnation AND l.segment_id = p_segment_id)
    FOR NO KEY UPDATE;
    IF NOT FOUND THEN
        RETURN 0;
    END IF;

    state := segment_current_position(cursor.cursor_id);
    RETURN greatest(0, high - state.frontier)
         - segment_count_offsets(segment_invisible_offsets(cursor.log_id, p_subscription, state.frontier, high))
         + (SELECT coalesce(sum(least(p.end_offset, high) - p.first_offset), 0) FROM segment_pending p
            WHERE p.cursor_id = cursor.cursor_id AND p.first_offset >= state.position AND p.first_offset < high);
END
$$;

-- Make readers pass a committed batch as if it had been aborted.
-- `missed` has the number of the batch's messages that each subscription had not acknowledged, or is NULL if there
-- is no such batch. The fencing tokens stay, so connected consumers continue undisturbed.
CREATE FUNCTION segment_hide_batch(p_incarnation bigint, p_segment_id bigint, low bigint, OUT missed jsonb)
LANGUAGE plpgsql AS $$
DECLARE
    log    segment_log;
    high   bigint;
    target record;
    before segment_position;
    after  segment_position;
BEGIN
    SELECT * INTO log FROM segment_lock(p_incarnation, p_segment_id);
    UPDATE segment_batch b SET transaction_id = segment_hidden_id()
    WHERE b.log_id = log.log_id AND b.base_offset = low
      AND coalesce(segment_batch_outcome(b.log_id, b.base_offset, b.transaction_id), 'committed') = 'committed'
    RETURNING low + b.count INTO high;
    IF NOT FOUND THEN
        RETURN;
    END IF;

    INSERT INTO segment_aborted (log_id, first_offset, end_offset) VALUES (log.log_id, low, high);

    -- Take the batch out of every cursor, and count what each subscription misses.
    missed := '{}';
    FOR target IN
        SELECT c.cursor_id, c.subscription AS name FROM segment_cursor c
        WHERE c.log_id = log.log_id ORDER BY c.cursor_id FOR NO KEY UPDATE
    LOOP
        CONTINUE WHEN segment_is_excluded(log.log_id, target.name, low);
        before := segment_current_position(target.cursor_id);
        after := segment_remove_pending(before, log.log_id, low, high);
        missed := missed || jsonb_build_object(target.name, greatest(
            (missed -> target.name)::bigint,
            before.pending - after.pending + greatest(0, high - greatest(low, before.frontier))));
        IF after.frontier >= low THEN
            after.frontier := greatest(after.frontier, high);
        END IF;
        PERFORM segment_save_position(before, after);
    END LOOP;
END
$$;

-- Return the lowest acknowledged ranges that end after `low`, which are the gaps between pending ranges.
CREATE FUNCTION segment_acknowledged_ranges(
    state segment_position, low bigint, max_ranges integer, for_owner boolean DEFAULT false
) RETURNS int8range[] LANGUAGE plpgsql STABLE
SET enable_seqscan = off SET enable_bitmapscan = off AS $$
BEGIN
    IF state.pending = state.frontier - state.position AND state.set_aside = 0 THEN
        RETURN '{}';
    END IF;

    RETURN coalesce((
        SELECT array_agg(int8range(gap.first_offset, gap.end_offset)) FROM (
            SELECT row.first_offset, row.end_offset FROM (
                SELECT p.end_offset AS first_offset,
                       lead(p.first_offset, 1, state.frontier) OVER (ORDER BY p.first_offset) AS end_offset
                FROM segment_pending p
                WHERE p.cursor_id = state.cursor_id AND (p.key_id IS NULL OR NOT for_owner)
                  AND p.first_offset >= CASE WHEN for_owner THEN segment_ordered_position(state) ELSE state.position END
            ) AS row
            WHERE greatest(row.first_offset, low) < row.end_offset ORDER BY row.first_offset LIMIT max_ranges
        ) AS gap), '{}');
END
$$;

-- Return the cursors of a log that lie within p_hashes, for one subscription or for all if it is NULL. If there is none,
-- return one row with only the log's offsets. If the log is missing, return no row.
-- With for_owner, the result is for the owner of a key range, and set-aside messages count as acknowledged.
CREATE FUNCTION segment_cursors(
    p_incarnation bigint, p_segment_id bigint, p_subscription text, p_hashes integer[], low bigint, max_ranges integer,
    for_owner boolean
) RETURNS TABLE (
    subscription text, cursor_position bigint, incarnation bigint, generation bigint, acknowledged int8range[],
    hashes integer[], stable_offset bigint, start_offset bigint
) LANGUAGE plpgsql STABLE
SET enable_seqscan = off SET enable_bitmapscan = off AS $$
DECLARE
    log segment_log;
BEGIN
    SELECT * INTO log FROM segment_log l WHERE l.incarnation = p_incarnation AND l.segment_id = p_segment_id;
    IF FOUND THEN
        RETURN QUERY
        SELECT c.subscription::text, CASE WHEN for_owner THEN segment_ordered_position(at) ELSE at.position END,
               c.incarnation::bigint, c.generation, segment_acknowledged_ranges(at, low, max_ranges, for_owner),
               ARRAY[c.hash_start, c.hash_end], offsets.stable, log.start_offset
        FROM segment_stable_offset(log) AS offsets (stable)
        LEFT JOIN segment_log_cursors(log.log_id, p_subscription) AS c ON c.hash_start >= p_hashes[1] AND c.hash_end <= p_hashes[2]
        LEFT JOIN LATERAL segment_current_position(c.cursor_id) AS at ON true
        ORDER BY c.subscription, c.hash_start;
    END IF;
END
$$;

-- Return the state of some offsets in each named subscription. p_hash is the bucket hash of the messages, which
-- selects the key range.
-- A claim whose lease has ended has no claimant.
CREATE FUNCTION segment_offset_states(
    p_incarnation bigint, p_segment_id bigint, names text[], p_hash integer, offsets bigint[]
) RETURNS TABLE (
    cursor_name text, at_offset bigint, is_acknowledged boolean, is_trimmed boolean, delivery_count integer,
    claimant text, due_at_ms bigint, held_by uuid
) LANGUAGE plpgsql STABLE
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    log    segment_log;
    cursor segment_cursor;
    state  segment_position;
BEGIN
    SELECT * INTO log FROM segment_log l WHERE l.incarnation = p_incarnation AND l.segment_id = p_segment_id;
    FOR cursor IN
        SELECT * FROM segment_cursor c
        WHERE c.log_id = log.log_id AND c.subscription = ANY (names) AND p_hash BETWEEN c.hash_start AND c.hash_end
    LOOP
        state := segment_current_position(cursor.cursor_id);
        RETURN QUERY
        SELECT cursor.subscription::text, wanted.at, wanted.at < state.frontier AND pending.end_offset IS NULL,
               wanted.at < log.start_offset, coalesce(pending.deliveries, 0),
               CASE WHEN pending.due_at > statement_timestamp() THEN pending.consumer END,
               CASE WHEN pending.due_at > statement_timestamp() THEN (extract(epoch FROM pending.due_at) * 1000)::bigint END,
               (SELECT h.transaction_id FROM transaction_hold h
                WHERE h.cursor_id = cursor.cursor_id AND h.cursor_incarnation = cursor.incarnation
                  AND (h.offsets @> wanted.at OR wanted.at < h.position) LIMIT 1)
        FROM unnest(offsets) AS wanted (at) LEFT JOIN LATERAL (
            SELECT * FROM segment_pending p
            WHERE p.cursor_id = cursor.cursor_id AND p.first_offset BETWEEN state.position AND wanted.at
            ORDER BY p.first_offset DESC LIMIT 1) AS pending ON pending.end_offset > wanted.at;
    END LOOP;
END
$$;

-- Acknowledge everything below new_position. The generation and incarnation are checked under the cursor
-- lock, so an acknowledgement cannot take effect after a change of owner or a seek.
CREATE FUNCTION segment_acknowledge(
    p_incarnation bigint, p_segment_id bigint, p_subscription text, p_hashes integer[],
    p_generation bigint, p_cursor_incarnation bigint,
    new_position bigint, OUT rejected boolean, OUT cursor_position bigint, OUT cursor_incarnation bigint
) LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off AS $$
DECLARE
    log    segment_log;
    cursor segment_cursor;
    before segment_position;
    after  segment_position;
BEGIN
    SELECT * INTO log FROM segment_log WHERE incarnation = p_incarnation AND segment_id = p_segment_id;
    SELECT * INTO cursor FROM segment_cursor c
    WHERE c.log_id = log.log_id AND c.subscription = p_subscription
      AND (c.hash_start, c.hash_end) = (p_hashes[1], p_hashes[2]) AND c.generation = p_generation
      AND c.incarnation = coalesce(p_cursor_incarnation, c.incarnation)
    FOR NO KEY UPDATE;
    rejected := NOT FOUND OR new_position NOT BETWEEN 0 AND segment_stable_offset(log);
    IF rejected THEN
        RETURN;
    END IF;

    before := segment_current_position(cursor.cursor_id);
    after := before;
    IF new_position > before.position THEN
        after := segment_remove_pending(after, log.log_id, before.position, new_position, true);
        after.frontier := greatest(after.frontier, new_position);
        after := segment_save_position(before, after);
    END IF;

    cursor_position := segment_ordered_position(after);
    cursor_incarnation := cursor.incarnation;
END
$$;

-- Store a list of CursorAck objects, and return the new position for each acknowledgement.
--
-- The position is NULL, and nothing is stored, if the cursor is locked, the acknowledgement is invalid, or the call
-- could change more than max_ranges pending ranges. The acknowledgements with the same `unit` are then left out too.
-- The function never waits for a lock, so it cannot deadlock with a transaction that changes several cursors.
CREATE FUNCTION segment_try_acknowledge(acks jsonb, max_ranges integer) RETURNS bigint[] LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off SET jit = off
SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    positions bigint[] := array_fill(NULL::bigint, ARRAY[jsonb_array_length(acks)]);
    locked    bigint[];
    accepted  record;
    before    segment_position;
    after     segment_position;
    bounds    bigint[];
BEGIN
    locked := ARRAY(
        SELECT (SELECT c.cursor_id FROM segment_cursor c
                WHERE (c.subscription, c.hash_start, c.hash_end) = (ack.subscription, ack.hashes[1], ack.hashes[2])
                  AND c.generation = coalesce(ack.generation, c.generation)
                  AND c.incarnation = coalesce(ack.cursor_incarnation, c.incarnation) AND c.log_id = (
                    SELECT l.log_id FROM segment_log l WHERE l.incarnation = ack.incarnation AND l.segment_id = ack.segment_id)
                FOR NO KEY UPDATE SKIP LOCKED)
        FROM jsonb_to_recordset(acks) AS ack (
            incarnation bigint, segment_id bigint, subscription text, hashes integer[], generation bigint, cursor_incarnation bigint));

    FOR accepted IN
        WITH checked AS MATERIALIZED (
            SELECT ack.i, ack.unit, ack.target, ack.offsets, log.log_id, state.*,
                   ack.target BETWEEN 0 AND log.stable AND work.has_valid_ranges IS NOT FALSE AND (
                       work.ranges = 0 OR work.ranges <= max_ranges
                       AND sum(work.ranges) FILTER (WHERE work.ranges <= max_ranges) OVER (ROWS UNBOUNDED PRECEDING) <= max_ranges) AS is_valid
            FROM ROWS FROM (jsonb_to_recordset(acks) AS (incarnation bigint, segment_id bigint, position bigint, ranges bigint[], unit integer))
                 WITH ORDINALITY AS ack (incarnation, segment_id, target, offsets, unit, i)
            LEFT JOIN LATERAL (
                SELECT l.log_id, segment_stable_offset(l) AS stable FROM segment_log l
                WHERE l.incarnation = ack.incarnation AND l.segment_id = ack.segment_id LIMIT 1) AS log ON true
            LEFT JOIN LATERAL (
                SELECT p.ctid AS row_id, p.* FROM segment_position p
                WHERE p.cursor_id = locked[ack.i] ORDER BY p.incarnation DESC, p.position DESC, p.revision DESC LIMIT 1) AS state ON true
            CROSS JOIN LATERAL (
                SELECT bool_and(0 <= ack.offsets[r][1] AND ack.offsets[r][1] < ack.offsets[r][2] AND ack.offsets[r][2] <= log.stable)
                           AS has_valid_ranges,
                       state.ranges - state.set_aside + greatest(0, max(ack.offsets[r][1])::numeric - greatest(state.frontier, ack.target)) AS ranges
                FROM generate_subscripts(ack.offsets, 1) AS r) AS work
        ), valid AS (
            -- Most cursors have no pending ranges and only move forward (is_moved). This statement stores their
            -- positions, and leaves the other cursors to the body of the loop.
            SELECT *, ranges = 0 AND offsets = '{}' AND target > position AND i = array_position(locked, cursor_id) AS is_moved
            FROM checked WHERE is_valid AND (unit = ANY (ARRAY(SELECT unit FROM checked WHERE is_valid IS NOT TRUE))) IS NOT TRUE
        ), inserted AS (
            INSERT INTO segment_position (cursor_id, incarnation, position, frontier, due_floor)
            SELECT cursor_id, incarnation, target, target, due_floor FROM valid WHERE is_moved
        ), deleted AS (
            DELETE FROM segment_position WHERE ctid = ANY (ARRAY(SELECT row_id FROM valid WHERE is_moved))
        )
        SELECT i, log_id, target, offsets, is_moved FROM valid
    LOOP
        positions[accepted.i] := accepted.target;
        CONTINUE WHEN accepted.is_moved;

        before := segment_current_position(locked[accepted.i]);
        after := before;
        FOREACH bounds SLICE 1 IN ARRAY ARRAY[[0, accepted.target]] || accepted.offsets LOOP
            IF bounds[2] > before.position THEN
                after := segment_acknowledge_range(after, accepted.log_id, greatest(bounds[1], before.position), bounds[2], true);
            END IF;
        END LOOP;
        positions[accepted.i] := segment_ordered_position(segment_save_position(before, after));
    END LOOP;
    RETURN positions;
END
$$;

-- Acknowledge ranges, regardless of which session claimed them. If p_generation is set, the owner of a key range is
-- acknowledging, and the set-aside messages stay.
--
-- `rejected` reports a missing cursor, a stale generation or incarnation, or an invalid range.
-- `too_far_offset` is set if a range starts more than max_ahead batches after the frontier. Nothing changes
-- in either case.
CREATE FUNCTION segment_acknowledge_ranges(
    p_incarnation bigint, p_segment_id bigint, p_subscription text, p_hashes integer[],
    p_generation bigint, p_cursor_incarnation bigint,
    firsts bigint[], ends bigint[], max_ahead integer,
    OUT rejected boolean, OUT too_far_offset bigint, OUT cursor_position bigint, OUT cursor_incarnation bigint,
    OUT cursor_generation bigint
) LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off AS $$
DECLARE
    log        segment_log;
    cursor     segment_cursor;
    before     segment_position;
    after      segment_position;
    max_offset bigint;
BEGIN
    SELECT * INTO log FROM segment_log WHERE incarnation = p_incarnation AND segment_id = p_segment_id;
    SELECT * INTO cursor FROM segment_cursor c
    WHERE c.log_id = log.log_id AND c.subscription = p_subscription
      AND (c.hash_start, c.hash_end) = (p_hashes[1], p_hashes[2])
      AND c.generation = coalesce(p_generation, c.generation)
      AND c.incarnation = coalesce(p_cursor_incarnation, c.incarnation)
    FOR NO KEY UPDATE;
    rejected := NOT FOUND;
    IF NOT rejected THEN
        max_offset := segment_stable_offset(log);
        rejected := EXISTS (SELECT FROM generate_subscripts(firsts, 1) i
                           WHERE NOT (0 <= firsts[i] AND firsts[i] < ends[i] AND ends[i] <= max_offset));
    END IF;
    IF rejected THEN
        RETURN;
    END IF;

    before := segment_current_position(cursor.cursor_id);
    after := before;
    max_offset := (SELECT max(first_offset) FROM unnest(firsts) AS first_offset);
    IF max_offset > before.frontier AND max_ahead < (
        SELECT count(*) FROM (
            SELECT FROM segment_batch b WHERE b.log_id = log.log_id AND b.base_offset >= before.frontier
              AND b.base_offset < max_offset ORDER BY b.base_offset LIMIT max_ahead + 1) AS ahead)
    THEN
        too_far_offset := max_offset;
        RETURN;
    END IF;

    FOR i IN 1 .. coalesce(cardinality(firsts), 0) LOOP
        after := segment_acknowledge_range(after, log.log_id, firsts[i], ends[i], p_generation IS NOT NULL);
    END LOOP;
    after := segment_save_position(before, after);

    cursor_position := CASE WHEN p_generation IS NULL THEN after.position ELSE segment_ordered_position(after) END;
    cursor_incarnation := cursor.incarnation;
    cursor_generation := cursor.generation;
END
$$;

-- Record a seek in a locked subscription, so that its readers examine the logs that they had finished again.
-- A transaction that moves many cursors writes the subscription's row only once.
CREATE FUNCTION segment_record_seek(p_incarnation bigint, p_subscription text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    UPDATE scalable_subscription SET seek_id = txid_current()
    WHERE topic_id = p_incarnation AND name = p_subscription AND seek_id <> txid_current();
END
$$;

-- Move distinct cursors to any retained offsets, discard their pending ranges and increment their incarnations.
-- If a cursor is missing or its position is not retained, change nothing and return its number, which counts from 1.
CREATE FUNCTION segment_seek_many(
    incarnations bigint[], segment_ids bigint[], names text[], hash_starts integer[], hash_ends integer[], positions bigint[]
) RETURNS SETOF bigint LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    cursor_ids bigint[];
    rejected   bigint;
    reopened   jsonb;
BEGIN
    SELECT array_agg(c.cursor_id ORDER BY target.number),
           min(target.number) FILTER (WHERE (c.cursor_id IS NOT NULL AND target.at <= segment_stable_offset(l.log) AND (
               target.at >= l.start_offset OR target.at >= segment_first_offset(l.log))) IS NOT TRUE),
           jsonb_agg(DISTINCT jsonb_build_array(target.incarnation, target.name)) FILTER (WHERE target.at < l.end_offset)
    INTO cursor_ids, rejected, reopened
    FROM unnest(incarnations, segment_ids, names, hash_starts, hash_ends, positions)
         WITH ORDINALITY AS target (incarnation, segment_id, name, hash_start, hash_end, at, number)
    LEFT JOIN LATERAL (
        SELECT s AS log, s.log_id, s.start_offset, s.end_offset FROM segment_log s
        WHERE s.incarnation = target.incarnation AND s.segment_id = target.segment_id OFFSET 0) AS l ON true
    LEFT JOIN LATERAL (
        SELECT s.cursor_id FROM segment_cursor s
        WHERE s.log_id = l.log_id AND s.subscription = target.name
          AND (s.hash_start, s.hash_end) = (target.hash_start, target.hash_end) OFFSET 0) AS c ON true;
    IF rejected IS NOT NULL THEN
        RETURN NEXT rejected;
        RETURN;
    END IF;

    -- This waits for concurrent writers, so the later statements see the rows that those writers have added.
    UPDATE segment_cursor c SET incarnation = c.incarnation + 1 WHERE c.cursor_id = ANY (cursor_ids);
    DELETE FROM segment_pending p WHERE p.cursor_id = ANY (cursor_ids);
    DELETE FROM segment_position p WHERE p.cursor_id = ANY (cursor_ids);
    DELETE FROM segment_set_aside_cursor c WHERE c.cursor_id = ANY (cursor_ids);
    PERFORM segment_start_cursors(cursor_ids, positions);

    PERFORM segment_record_seek((pair ->> 0)::bigint, pair ->> 1) FROM jsonb_array_elements(reopened) AS pair;
END
$$;

-- Like segment_seek_many, for one cursor.
CREATE FUNCTION segment_seek(
    p_incarnation bigint, p_segment_id bigint, p_subscription text, p_hashes integer[],
    new_position bigint,
    OUT rejected boolean, OUT cursor_incarnation bigint, OUT cursor_generation bigint
) LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off AS $$
BEGIN
    rejected := EXISTS (SELECT FROM segment_seek_many(
        ARRAY[p_incarnation], ARRAY[p_segment_id], ARRAY[p_subscription], p_hashes[1:1], p_hashes[2:2], ARRAY[new_position]));
    SELECT c.incarnation, c.generation INTO cursor_incarnation, cursor_generation FROM segment_cursor c
    WHERE c.subscription = p_subscription AND c.hash_start = p_hashes[1] AND c.log_id = (
        SELECT l.log_id FROM segment_log l WHERE l.incarnation = p_incarnation AND l.segment_id = p_segment_id);
END
$$;

-- Skip to an offset, revoke the remaining claims and increment the cursor's incarnation. Unlike a seek, this never
-- undoes acknowledgements. An unexpired claim does not count as a delivery, because the consumer did not fail.
CREATE FUNCTION segment_skip_to(
    p_incarnation bigint, p_segment_id bigint, p_subscription text, p_hashes integer[],
    new_position bigint,
    OUT rejected boolean, OUT cursor_position bigint, OUT cursor_incarnation bigint, OUT cursor_generation bigint
) LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off AS $$
DECLARE
    log        segment_log;
    before     segment_position;
    state      segment_position;
    target     bigint;
    revoked_at timestamptz;
BEGIN
    SELECT * INTO log FROM segment_log WHERE incarnation = p_incarnation AND segment_id = p_segment_id;
    UPDATE segment_cursor c SET incarnation = c.incarnation + 1
    WHERE c.log_id = log.log_id AND c.subscription = p_subscription
      AND (c.hash_start, c.hash_end) = (p_hashes[1], p_hashes[2])
    RETURNING c.cursor_id, c.incarnation, c.generation INTO before.cursor_id, cursor_incarnation, cursor_generation;
    rejected := NOT FOUND;
    IF rejected THEN
        RETURN;
    END IF;

    before := segment_current_position(before.cursor_id);
    target := greatest(least(new_position, segment_stable_offset(log)), before.position);
    state := segment_remove_pending(before, log.log_id, before.position, target);
    state.frontier := greatest(state.frontier, target);
    state.incarnation := cursor_incarnation;

    revoked_at := clock_timestamp();
    UPDATE segment_pending p
    SET session = NULL, consumer = NULL, deliveries = p.deliveries - (p.due_at > revoked_at)::integer,
        reported = p.reported OR p.due_at > revoked_at,
        due_at = greatest(clock_timestamp(), state.due_floor)
    WHERE p.cursor_id + 0 = state.cursor_id AND p.session IS NOT NULL AND p.first_offset + 0 >= target;

    cursor_position := (segment_save_position(before, state)).position;
END
$$;

-- Return a log's cursors, or only the cursors of one subscription.
-- With OR instead of UNION ALL, a generic plan would always examine all cursors of the log.
CREATE FUNCTION segment_log_cursors(p_log_id bigint, p_subscription text) RETURNS SETOF segment_cursor
LANGUAGE sql STABLE AS $$
    SELECT * FROM segment_cursor WHERE log_id = p_log_id AND p_subscription IS NULL
    UNION ALL
    SELECT * FROM segment_cursor WHERE log_id = p_log_id AND subscription = p_subscription
$$;

-- Return the backlogs of a topic's cursors. Unless NULL, p_subscription and p_segment_ids limit the cursors.
-- `aborted` also counts the excluded offsets. Unless is_exact, the count stops after each cursor's next 100 aborted ranges.
CREATE FUNCTION segment_cursor_backlogs(
    p_incarnation bigint, p_subscription text, p_segment_ids bigint[] DEFAULT NULL, is_exact boolean DEFAULT true
) RETURNS TABLE (
    segment bigint, cursor_name text, cursor_position bigint, acknowledged bigint, log_start bigint, log_end bigint,
    terminated boolean, stable_offset bigint, aborted bigint, next_offset bigint, frontier bigint, first_offset bigint,
    missed_from bigint, first_hash integer, last_hash integer, set_aside integer, passed bigint
)
LANGUAGE plpgsql STABLE
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS $$
BEGIN
    RETURN QUERY
    SELECT l.segment_id, c.subscription::text, at.position, at.frontier - at.position - at.pending,
           l.start_offset, bounds.log_end, l.end_offset IS NOT NULL, coalesce(bounds.pin, bounds.log_end),
           CASE WHEN bounds.has_invisible THEN segment_count_offsets(segment_invisible_offsets(
               l.log_id, c.subscription, at.frontier, least(bounds.pin, bounds.log_end, (
                   SELECT a.end_offset FROM segment_aborted a
                   WHERE NOT is_exact AND a.log_id = l.log_id AND a.end_offset > at.frontier
                   ORDER BY a.end_offset OFFSET 99 LIMIT 1)))) ELSE 0 END,
           CASE WHEN bounds.has_invisible THEN segment_pass_invisible(l.log_id, c.subscription, at.position) ELSE at.position END,
           at.frontier, CASE WHEN l.kept_bytes > 0 THEN segment_first_offset(l) ELSE l.start_offset END, at.missed_from,
           c.hash_start, c.hash_end, at.set_aside,
           CASE WHEN bounds.has_invisible AND at.set_aside > 0
                THEN segment_pass_invisible(l.log_id, c.subscription, at.passed) ELSE at.passed END
    FROM (
        SELECT segment_id FROM segment_log WHERE p_segment_ids IS NULL AND incarnation = p_incarnation
        UNION SELECT unnest(p_segment_ids)) AS wanted
    CROSS JOIN LATERAL (
        SELECT * FROM segment_log WHERE incarnation = p_incarnation AND segment_id = wanted.segment_id OFFSET 0) AS l
    CROSS JOIN LATERAL (
        SELECT coalesce(l.end_offset, segment_end_offset(l)) AS log_end,
               (SELECT min(p.first_offset) FROM transaction_participant p
                WHERE p.log_id = l.log_id AND p.first_offset >= l.pin_floor) AS pin,
               coalesce((SELECT true FROM segment_aborted a WHERE a.log_id = l.log_id LIMIT 1),
                        (SELECT true FROM segment_target t WHERE t.log_id = l.log_id LIMIT 1)) AS has_invisible
        OFFSET 0) AS bounds
    -- OFFSET 0 forces one index lookup per log, however small the tables were when this was planned.
    CROSS JOIN LATERAL (SELECT * FROM segment_log_cursors(l.log_id, p_subscription) OFFSET 0) AS c
    CROSS JOIN LATERAL segment_current_position(c.cursor_id) AS at
    ORDER BY l.segment_id, c.subscription, c.hash_start;
END
$$;
