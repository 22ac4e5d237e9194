-- Segment logs: create, append, read, terminate, trim and delete.
--
-- Conventions for the files in this directory:
--
-- `manage.py migrate` installs them (see scalable/metadata/schema.py). The migrations define the tables.
--
-- Functions report expected failures through an `error` or `rejected` result. An exception would abort the
-- caller's transaction.
--
-- A function takes a lock in one statement and reads the protected rows in a later one. Under READ COMMITTED,
-- only the later statement sees what the previous lock holder wrote.
--
-- Hot functions force index scans. While an old snapshot blocks vacuum, the tables fill with dead rows that
-- the statistics ignore, and the planner would choose to scan them all.

-- Lock a log. This serializes appends, so offsets follow commit order.
CREATE FUNCTION segment_lock(p_incarnation bigint, p_segment_id bigint) RETURNS SETOF segment_log
LANGUAGE sql VOLATILE AS $$
    SELECT * FROM segment_log WHERE incarnation = p_incarnation AND segment_id = p_segment_id FOR NO KEY UPDATE
$$;

-- Return the offset after the last message. It can grow unless the caller has locked the log.
CREATE FUNCTION segment_end_offset(log segment_log) RETURNS bigint
LANGUAGE plpgsql STABLE
SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off AS $$
BEGIN
    RETURN coalesce(log.end_offset, (
        SELECT b.base_offset + b.count FROM segment_batch b
        WHERE b.log_id = log.log_id ORDER BY b.base_offset DESC LIMIT 1
    ), (
        -- The log may have been emptied since the caller read its row, for example during a wait for a cursor.
        SELECT l.start_offset FROM segment_log l WHERE l.log_id = log.log_id
    ), log.start_offset);
END
$$;

-- Return the base offset of the last batch that starts at or before an offset, or 0.
CREATE FUNCTION segment_batch_at(p_log_id bigint, p_offset bigint) RETURNS bigint
LANGUAGE sql STABLE AS $$
    SELECT coalesce((
        SELECT b.base_offset FROM segment_batch b WHERE b.log_id = p_log_id AND b.base_offset <= p_offset
        ORDER BY b.base_offset DESC LIMIT 1), 0)
$$;

-- Create any missing logs and cursors. New cursors start at the earliest retained offset.
CREATE FUNCTION segment_create(
    p_incarnation bigint, segment_ids bigint[], hash_starts integer[], hash_ends integer[],
    cursor_segment_ids bigint[], subscriptions text[]
) RETURNS void
LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO segment_log (incarnation, segment_id, hash_start, hash_end)
    SELECT p_incarnation, requested.segment_id, requested.hash_start, requested.hash_end
    FROM unnest(segment_ids, hash_starts, hash_ends) AS requested (segment_id, hash_start, hash_end)
    ORDER BY requested.segment_id  -- A consistent order prevents deadlocks.
    ON CONFLICT ON CONSTRAINT segment_log_key DO NOTHING;
    PERFORM FROM segment_log WHERE incarnation = p_incarnation AND segment_id = ANY (cursor_segment_ids)
    ORDER BY segment_id FOR KEY SHARE;
    WITH inserted AS (
        INSERT INTO segment_cursor (log_id, subscription)
        SELECT log.log_id, requested.subscription
        FROM unnest(cursor_segment_ids, subscriptions) AS requested (segment_id, subscription)
        JOIN segment_log log ON log.incarnation = p_incarnation AND log.segment_id = requested.segment_id
        ON CONFLICT ON CONSTRAINT segment_cursor_key DO NOTHING RETURNING cursor_id, log_id, incarnation
    )
    INSERT INTO segment_position (cursor_id, incarnation, position, frontier)
    SELECT inserted.cursor_id, inserted.incarnation, log.start_offset, log.start_offset
    FROM inserted JOIN segment_log log USING (log_id);
END
$$;

-- Append batches atomically. No row is updated, because the next offset is derived from the last batch. NULL
-- hashes stand for the segment's whole range.
--
-- On success, return an offset and a duplicate flag per batch. Otherwise `error` is missing, terminated,
-- outside_range or partly_duplicate. For the last two, `error_index` is the zero-based index of the batch.
CREATE FUNCTION segment_append(
    p_incarnation bigint, p_segment_id bigint, p_producer text, p_expiry text,
    counts integer[], hash_lows integer[], hash_highs integer[], firsts bigint[], lasts bigint[], sizes integer[],
    deliver_ats_ms bigint[], payloads bytea[],
    OUT error text, OUT error_index integer, OUT base_offsets bigint[], OUT duplicates boolean[]
) LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off AS $$
DECLARE
    log         segment_log;
    next_offset bigint;
    next_bytes  bigint;
    now_at      timestamptz;
    last_stored bigint;
    byte_totals bigint[] := '{}';
    state       segment_sequence;
    verdict     text;
BEGIN
    SELECT * INTO log FROM segment_lock(p_incarnation, p_segment_id);
    IF NOT FOUND THEN
        error := 'missing';
        RETURN;
    ELSIF log.end_offset IS NOT NULL THEN
        error := 'terminated';
        RETURN;
    END IF;
    SELECT b.base_offset + b.count, b.end_bytes, b.appended_at INTO next_offset, next_bytes, now_at FROM segment_batch b
    WHERE b.log_id = log.log_id ORDER BY b.base_offset DESC LIMIT 1;
    next_offset := coalesce(next_offset, log.start_offset);
    next_bytes := coalesce(next_bytes, 0);
    now_at := greatest(now_at, clock_timestamp());
    IF p_producer IS NOT NULL AND 0 <= ANY (firsts) THEN
        state := segment_use_producer(log, p_producer, p_expiry);
        last_stored := segment_last_sequence(state);
    END IF;
    base_offsets := '{}';
    duplicates := '{}';
    FOR i IN 1 .. cardinality(counts) LOOP
        hash_lows[i] := coalesce(hash_lows[i], log.hash_start);
        hash_highs[i] := coalesce(hash_highs[i], log.hash_end);
        error_index := i - 1;
        IF hash_lows[i] < log.hash_start OR hash_highs[i] > log.hash_end THEN
            error := 'outside_range';
            RETURN;
        END IF;
        duplicates[i] := false;
        IF p_producer IS NOT NULL AND firsts[i] >= 0 THEN
            verdict := segment_classify_batch(state, last_stored, hash_lows[i], hash_highs[i], firsts[i], lasts[i]);
            IF verdict = 'duplicate' THEN
                duplicates[i] := true;
            ELSIF verdict = 'partly_duplicate' THEN
                error := 'partly_duplicate';
                RETURN;
            ELSE
                last_stored := lasts[i];
            END IF;
        END IF;
        IF duplicates[i] THEN
            base_offsets[i] := coalesce((
                SELECT b.base_offset FROM segment_batch b
                WHERE b.log_id = log.log_id AND b.producer_id = state.producer_id AND b.last_sequence = lasts[i]
                  AND b.first_sequence = firsts[i]), -1);
        ELSE
            base_offsets[i] := next_offset;
            next_offset := next_offset + counts[i];
            next_bytes := next_bytes + sizes[i];
        END IF;
        byte_totals[i] := next_bytes;
    END LOOP;
    error_index := NULL;
    -- Use subscripts, because unnest would copy every payload.
    INSERT INTO segment_batch
    SELECT log.log_id, base_offsets[i], counts[i], hash_lows[i], hash_highs[i],
           CASE WHEN firsts[i] >= 0 THEN state.producer_id END, firsts[i], lasts[i], byte_totals[i], payloads[i],
           now_at, nullif(deliver_ats_ms[i], 0)
    FROM generate_subscripts(counts, 1) AS i WHERE NOT duplicates[i];
END
$$;

-- Return a page of batches with the log's bounds, from one snapshot. An empty page is one row with NULL batch
-- columns. octet_length reads only the TOAST pointer, so payloads beyond max_bytes are not fetched.
CREATE FUNCTION segment_read(
    p_incarnation bigint, p_segment_id bigint, p_offset bigint, max_bytes bigint, max_batches integer
) RETURNS TABLE (start_offset bigint, end_offset bigint, terminated boolean, base_offset bigint, count integer,
                 payload bytea)
LANGUAGE plpgsql STABLE
SET enable_seqscan = off SET enable_bitmapscan = off AS $$
BEGIN
    RETURN QUERY
    WITH log AS MATERIALIZED (
        SELECT l.log_id, l.start_offset, segment_end_offset(l) AS end_offset, l.end_offset IS NOT NULL AS terminated
        FROM segment_log l WHERE l.incarnation = p_incarnation AND l.segment_id = p_segment_id
    ), page AS (
        SELECT p.base_offset, p.count, p.payload,
               sum(octet_length(p.payload)) OVER (ORDER BY p.base_offset) AS bytes,
               row_number() OVER (ORDER BY p.base_offset) AS row_index
        FROM log CROSS JOIN LATERAL (
            SELECT b.base_offset, b.count, b.payload FROM segment_batch b
            WHERE b.log_id = log.log_id AND b.base_offset + b.count > p_offset AND b.base_offset >= coalesce((
                SELECT head.base_offset FROM segment_batch head
                WHERE head.log_id = log.log_id AND head.base_offset <= p_offset
                ORDER BY head.base_offset DESC LIMIT 1), 0)
            ORDER BY b.base_offset LIMIT max_batches
        ) p
    )
    SELECT log.start_offset, log.end_offset, log.terminated, page.base_offset, page.count, page.payload
    FROM log LEFT JOIN page ON page.bytes <= max_bytes OR page.row_index = 1
    ORDER BY page.base_offset;
END
$$;

-- List the batches from an offset onward, or those before it, without their payloads.
CREATE FUNCTION segment_list_batches(p_log_id bigint, p_offset bigint, p_backward boolean, max_batches integer)
RETURNS TABLE (base_offset bigint, end_offset bigint, hash_min integer, hash_max integer, appended_at timestamptz)
LANGUAGE plpgsql STABLE ROWS 10
SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off AS $$
BEGIN
    IF p_backward THEN
        RETURN QUERY
        SELECT b.base_offset, b.base_offset + b.count, b.hash_min, b.hash_max, b.appended_at FROM segment_batch b
        WHERE b.log_id = p_log_id AND b.base_offset < p_offset ORDER BY b.base_offset DESC LIMIT max_batches;
    ELSE
        RETURN QUERY
        SELECT b.base_offset, b.base_offset + b.count, b.hash_min, b.hash_max, b.appended_at FROM segment_batch b
        WHERE b.log_id = p_log_id AND b.base_offset >= (SELECT segment_batch_at(p_log_id, p_offset))
          AND b.base_offset + b.count > p_offset
        ORDER BY b.base_offset LIMIT max_batches;
    END IF;
END
$$;

-- Return the first offset appended at or after a time. Binary search works because appended_at never
-- decreases within a log.
CREATE FUNCTION segment_offset_at(log segment_log, p_time timestamptz) RETURNS bigint
LANGUAGE plpgsql STABLE
SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off AS $$
DECLARE
    low   bigint := log.start_offset;
    high  bigint := segment_end_offset(log);  -- The result is always in [low, high].
    entry record;
BEGIN
    WHILE low < high LOOP
        SELECT b.base_offset, b.base_offset + b.count AS end_offset, b.appended_at
        INTO entry FROM segment_batch b
        WHERE b.log_id = log.log_id AND b.base_offset <= (low + high) / 2 ORDER BY b.base_offset DESC LIMIT 1;
        EXIT WHEN NOT FOUND;
        IF entry.appended_at >= p_time THEN
            high := entry.base_offset;
        ELSE
            low := entry.end_offset;
        END IF;
    END LOOP;
    RETURN high;
END
$$;

-- Close a log to appends and return its final end offset.
CREATE FUNCTION segment_terminate(
    p_incarnation bigint, p_segment_id bigint,
    OUT error text, OUT final_offset bigint
) LANGUAGE plpgsql AS $$
DECLARE
    log segment_log;
BEGIN
    SELECT * INTO log FROM segment_lock(p_incarnation, p_segment_id);
    IF NOT FOUND THEN
        error := 'missing';
    ELSE
        final_offset := segment_end_offset(log);
        UPDATE segment_log SET end_offset = final_offset, terminated_at = clock_timestamp()
        WHERE log_id = log.log_id AND end_offset IS NULL;
    END IF;
END
$$;

-- Delete up to max_batches complete batches below an offset. Their sequences still count for deduplication.
CREATE FUNCTION segment_trim(
    p_incarnation bigint, p_segment_id bigint, before_offset bigint, max_batches integer, max_bytes bigint,
    OUT error text, OUT new_start bigint
) LANGUAGE plpgsql AS $$
DECLARE
    log segment_log;
BEGIN
    SELECT * INTO log FROM segment_lock(p_incarnation, p_segment_id);
    IF NOT FOUND THEN
        error := 'missing';
        RETURN;
    END IF;
    SELECT max(target.end_offset) INTO new_start FROM (
        SELECT b.base_offset + b.count AS end_offset,
               sum(octet_length(b.payload)) OVER (ORDER BY b.base_offset) - octet_length(b.payload) AS older_bytes
        FROM segment_batch b
        WHERE b.log_id = log.log_id AND b.base_offset < before_offset AND b.base_offset + b.count <= before_offset
        ORDER BY b.base_offset LIMIT max_batches
    ) target WHERE target.older_bytes < max_bytes;
    IF new_start IS NULL THEN
        new_start := log.start_offset;
        RETURN;
    END IF;
    PERFORM segment_save_sequences(log.log_id, new_start);
    DELETE FROM segment_batch WHERE log_id = log.log_id AND base_offset < new_start;
    UPDATE segment_log SET start_offset = new_start WHERE log_id = log.log_id;
END
$$;

-- Delete logs and all their contents. Lock logs and cursors first, so that concurrent writers leave no rows.
CREATE FUNCTION segment_delete(p_incarnation bigint, segment_ids bigint[]) RETURNS void
LANGUAGE plpgsql AS $$
DECLARE
    logs    bigint[];
    cursors bigint[];
BEGIN
    SELECT array_agg(target.log_id) INTO logs FROM (
        SELECT log_id FROM segment_log WHERE incarnation = p_incarnation AND segment_id = ANY (segment_ids)
        ORDER BY segment_id FOR UPDATE
    ) AS target;
    SELECT array_agg(target.cursor_id) INTO cursors FROM (
        SELECT cursor_id FROM segment_cursor WHERE log_id = ANY (logs) ORDER BY cursor_id FOR UPDATE
    ) AS target;
    DELETE FROM segment_pending WHERE cursor_id = ANY (cursors);
    DELETE FROM segment_position WHERE cursor_id = ANY (cursors);
    DELETE FROM segment_cursor WHERE cursor_id = ANY (cursors);
    PERFORM segment_retire_sequences(p_incarnation, logs);
    DELETE FROM segment_batch WHERE log_id = ANY (logs);
    DELETE FROM segment_log WHERE log_id = ANY (logs);
END
$$;
