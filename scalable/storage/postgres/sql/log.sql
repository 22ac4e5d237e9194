-- Segment logs: create, read, terminate and delete.
--
-- Conventions for the files in this directory:
--
-- `manage.py migrate` installs the files (see scalable/metadata/db_schema.py). The migrations create the tables.
-- docs/reference/storage-schema.sql explains every table, and docs/reference/storage-schema.md the terms.
--
-- p_incarnation is a topic's id. Ranges of offsets, such as [low, high), exclude their end.
--
-- Functions report expected failures through an `error` or `rejected` result. An exception would abort the
-- caller's transaction.
--
-- A function takes a lock in one statement and reads the protected rows in a later one. Under READ COMMITTED,
-- only the later statement sees what the previous lock holder wrote.
--
-- The SET clauses, OFFSET 0 and `+ 0` keep the planner from reading a whole table or log that it believes to be small.
-- See "Write a query" in .github/CONTRIBUTING.md.

-- Lock a log. This serializes appends, so offsets follow commit order.
CREATE FUNCTION segment_lock(p_incarnation bigint, p_segment_id bigint) RETURNS SETOF segment_log
LANGUAGE sql VOLATILE AS $$
    SELECT * FROM segment_log WHERE incarnation = p_incarnation AND segment_id = p_segment_id FOR NO KEY UPDATE
$$;

-- Return the offset after the last message. Unless the caller has locked the log, an append can raise this offset.
CREATE FUNCTION segment_end_offset(log segment_log) RETURNS bigint
LANGUAGE plpgsql STABLE
SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off AS $$
BEGIN
    -- Read the start offset again. A trim may have passed the last batch since the caller read the log's row.
    RETURN coalesce(log.end_offset, (
        SELECT greatest(l.start_offset, (
            SELECT b.base_offset + b.count FROM segment_batch b
            WHERE b.log_id = log.log_id ORDER BY b.base_offset DESC LIMIT 1))
        FROM segment_log l WHERE l.log_id = log.log_id
    ), log.start_offset);
END
$$;

-- Return the offset of the first kept batch, or the start offset if there is none.
CREATE FUNCTION segment_first_offset(log segment_log) RETURNS bigint
LANGUAGE plpgsql STABLE
SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off AS $$
BEGIN
    IF log.kept_bytes = 0 THEN
        RETURN log.start_offset;
    END IF;
    RETURN least(log.start_offset, (SELECT min(b.base_offset) FROM segment_batch b WHERE b.log_id = log.log_id));
END
$$;

-- Like segment_bytes_from, for a function that has its settings. The planner inlines this, which saves a call for each log.
CREATE FUNCTION segment_inline_bytes_from(p_log_id bigint, p_offset bigint) RETURNS SETOF bigint
LANGUAGE sql STABLE AS $$
    SELECT coalesce(
        (SELECT b.end_bytes FROM segment_batch b WHERE b.log_id = p_log_id ORDER BY b.base_offset DESC LIMIT 1)
      - (SELECT b.end_bytes - segment_batch_bytes(b) FROM segment_batch b
         WHERE b.log_id = p_log_id AND b.base_offset >= p_offset ORDER BY b.base_offset LIMIT 1), 0)
$$;

-- Return the size of the batches from p_offset on, which must not be below the start offset.
CREATE FUNCTION segment_bytes_from(p_log_id bigint, p_offset bigint) RETURNS bigint
LANGUAGE plpgsql STABLE
SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off AS $$
BEGIN
    RETURN (SELECT * FROM segment_inline_bytes_from(p_log_id, p_offset));
END
$$;

-- Return the base offset of the last batch that starts at or before an offset, or 0.
CREATE FUNCTION segment_batch_at(p_log_id bigint, p_offset bigint) RETURNS bigint
LANGUAGE sql STABLE SET enable_seqscan = off SET enable_bitmapscan = off AS $$
    SELECT coalesce((
        SELECT b.base_offset FROM segment_batch b WHERE b.log_id = p_log_id AND b.base_offset <= p_offset
        ORDER BY b.base_offset DESC LIMIT 1), 0)
$$;

-- Return the last batch that starts at or before an offset, or without an offset the log's last batch.
--
-- Call this function or segment_first_batches instead of writing a subquery with LIMIT. After a vacuum has found the
-- table empty, PostgreSQL would sort the whole log for such a subquery.
CREATE FUNCTION segment_last_batch(p_log_id bigint, p_offset bigint DEFAULT 9223372036854775807)
RETURNS SETOF segment_batch LANGUAGE plpgsql STABLE ROWS 1
SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off AS $$
BEGIN
    RETURN QUERY
    SELECT * FROM segment_batch b WHERE b.log_id = p_log_id AND b.base_offset <= p_offset ORDER BY b.base_offset DESC LIMIT 1;
END
$$;

-- Return the first batches that start at or after an offset.
CREATE FUNCTION segment_first_batches(p_log_id bigint, p_offset bigint, max_batches bigint)
RETURNS SETOF segment_batch LANGUAGE plpgsql STABLE ROWS 10
SET jit = off SET plan_cache_mode = force_generic_plan
SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off AS $$
BEGIN
    RETURN QUERY
    SELECT * FROM segment_batch b WHERE b.log_id = p_log_id AND b.base_offset >= p_offset ORDER BY b.base_offset LIMIT max_batches;
END
$$;

-- Return the first kept batch that ends after an offset and is not aborted.
CREATE FUNCTION segment_find_kept(log segment_log, p_offset bigint)
RETURNS SETOF segment_batch LANGUAGE plpgsql STABLE ROWS 1
SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off AS $$
BEGIN
    RETURN QUERY
    SELECT * FROM segment_batch b
    WHERE b.log_id = log.log_id AND b.base_offset >= (SELECT segment_batch_at(log.log_id, p_offset))
      AND b.base_offset < log.start_offset AND b.base_offset + b.count > p_offset
      AND segment_batch_outcome(b.log_id, b.base_offset, b.transaction_id) IS DISTINCT FROM 'aborted'
    ORDER BY b.base_offset LIMIT 1;
END
$$;

-- Return when the last of a log's delayed batches is due, ignoring aborted ones, or NULL.
CREATE FUNCTION segment_last_due_ms(p_log_id bigint) RETURNS bigint
LANGUAGE plpgsql STABLE
SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off AS $$
BEGIN
    RETURN (
        SELECT b.deliver_at_ms FROM segment_batch b
        WHERE b.log_id = p_log_id AND b.deliver_at_ms IS NOT NULL
          AND segment_batch_outcome(b.log_id, b.base_offset, b.transaction_id) IS DISTINCT FROM 'aborted'
        ORDER BY b.deliver_at_ms DESC LIMIT 1);
END
$$;

-- Create any missing logs and cursors. New cursors start at the earliest retained offset.
-- On an existing topic, the caller holds the topic lock. The topic thus cannot start commit timestamps or get a
-- producer lease meanwhile, which the new logs would miss.
CREATE FUNCTION segment_create(
    p_incarnation bigint, segment_ids bigint[], hash_starts integer[], hash_ends integer[],
    cursor_segment_ids bigint[], subscriptions text[]
) RETURNS void
LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO segment_log (incarnation, segment_id, hash_start, hash_end, stamped, checks_leases)
    SELECT p_incarnation, requested.segment_id, requested.hash_start, requested.hash_end,
           segment_newest_stamp(p_incarnation) IS NOT NULL,
           EXISTS (SELECT FROM scalable_producerlease WHERE topic_id = p_incarnation)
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

-- Return a page of visible batches per request, from one snapshot, until the shared limits are reached.
--
-- A page is one row per batch, with the batch's offsets and payload, and then a closing row without a payload. The
-- closing row has the offset of the next page and the bounds of the log, or only NULLs if the log is missing.
-- Payloads beyond max_bytes are not fetched. A batch in Pulsar has an empty payload and a location.
CREATE FUNCTION segment_read_pages(
    p_incarnation bigint, segment_ids bigint[], offsets bigint[], max_messages bigint[], max_bytes bigint,
    max_batches integer
) RETURNS TABLE (
    payload bytea, at_offset bigint, end_offset bigint, terminated boolean, start_offset bigint, stable_offset bigint,
    origin text, location jsonb, stamp bigint, schema_version integer, batch_target text
)
LANGUAGE plpgsql STABLE
SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off
SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    target        record;
    log           segment_log;
    outcome       text;
    size_bytes    integer;
    payload_table smallint;
    payload_id    bigint;
    first_offset  bigint;
    next_offset   bigint;
    total_bytes   bigint := 0;
    total_batches integer := 0;
    is_full       boolean := false;
    end_unknown   boolean;
    stored_at     timestamptz;
    schema_period tstzrange := 'empty';
BEGIN
    FOR i IN 1 .. cardinality(segment_ids) LOOP
        SELECT l AS log,
               (SELECT p.first_offset FROM transaction_participant p
                WHERE p.log_id = l.log_id AND p.first_offset >= l.pin_floor ORDER BY p.first_offset LIMIT 1) AS pin,
               EXISTS (SELECT FROM segment_aborted a WHERE a.log_id = l.log_id AND a.end_offset > offsets[i]) AS has_aborted,
               EXISTS (SELECT FROM segment_target t WHERE t.log_id = l.log_id AND t.end_offset > offsets[i]) AS has_targets,
               EXISTS (SELECT FROM scalable_topicschema s WHERE s.topic_id = p_incarnation) AS has_schemas
        INTO target FROM segment_log l WHERE l.incarnation = p_incarnation AND l.segment_id = segment_ids[i];
        IF NOT FOUND THEN
            RETURN QUERY SELECT NULL::bytea, NULL::bigint, NULL::bigint, NULL::boolean, NULL::bigint, NULL::bigint, NULL::text, NULL::jsonb, NULL::bigint, NULL::integer, NULL::text;
            CONTINUE;
        END IF;

        log := target.log;
        first_offset := greatest(offsets[i], log.start_offset);
        IF target.has_aborted THEN
            first_offset := segment_pass_aborted(log.log_id, first_offset);
        END IF;
        next_offset := first_offset;
        terminated := log.end_offset IS NOT NULL;
        end_unknown := true;

        -- Return the batches up to the pin, which is the first offset of the oldest open transaction.
        FOR at_offset, end_offset, size_bytes, payload, payload_table, payload_id, origin, location, stamp, stored_at, outcome, batch_target IN
            SELECT b.base_offset, b.base_offset + b.count, segment_batch_bytes(b), b.payload, b.payload_table, b.payload_id, b.origin,
                   segment_location(b.log_id, b.ledger_id, b.entry_id, b.entry_bytes, b.checksum),
                   CASE WHEN log.stamped THEN segment_microseconds(b.appended_at) ELSE 0 END,
                   b.appended_at,
                   CASE WHEN target.has_aborted THEN segment_batch_outcome(b.log_id, b.base_offset, b.transaction_id) END,
                   CASE WHEN target.has_targets THEN segment_find_target(b.log_id, b.base_offset) END
            FROM segment_batch b
            WHERE b.log_id = log.log_id AND b.base_offset + b.count > first_offset AND b.base_offset >= coalesce((
                SELECT head.base_offset FROM segment_batch head
                WHERE head.log_id = log.log_id AND head.base_offset <= first_offset
                ORDER BY head.base_offset DESC LIMIT 1), first_offset)
            ORDER BY b.base_offset LIMIT max_batches - total_batches
        LOOP
            EXIT WHEN at_offset >= target.pin;
            IF outcome IS DISTINCT FROM 'aborted' THEN
                total_bytes := total_bytes + size_bytes;
                is_full := total_batches > 0 AND total_bytes > max_bytes;
                EXIT WHEN is_full;
                payload := coalesce(payload, segment_payload(payload_table, payload_id), '');
                IF target.has_schemas AND NOT schema_period @> stored_at THEN
                    SELECT * INTO schema_version, schema_period FROM segment_schema_period(p_incarnation, stored_at);
                END IF;
                RETURN NEXT;
            END IF;
            total_batches := total_batches + 1;
            next_offset := end_offset;
            is_full := total_batches >= max_batches;
            end_unknown := coalesce(next_offset - first_offset >= max_messages[i], false);
            EXIT WHEN end_unknown;
        END LOOP;

        EXIT WHEN is_full AND next_offset = first_offset;

        -- Return the closing row.
        at_offset := next_offset;
        -- A scan that ran out of batches has already found the end.
        end_offset := CASE WHEN is_full OR end_unknown OR target.pin IS NOT NULL
                           THEN segment_end_offset(log) ELSE next_offset END;
        start_offset := log.start_offset;
        stable_offset := coalesce(target.pin, end_offset);
        payload := NULL;
        RETURN NEXT;
        EXIT WHEN is_full;
    END LOOP;
END
$$;

-- List the batches from an offset onward, or with p_backward the batches before the offset. Payloads are left out.
CREATE FUNCTION segment_list_batches(p_log_id bigint, p_offset bigint, p_backward boolean, max_batches integer)
RETURNS TABLE (
    base_offset bigint, end_offset bigint, hash_min integer, hash_max integer, appended_at timestamptz, outcome text,
    origin text
)
LANGUAGE plpgsql STABLE ROWS 10
SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off AS $$
BEGIN
    IF p_backward THEN
        RETURN QUERY
        SELECT b.base_offset, b.base_offset + b.count, b.hash_min, b.hash_max, b.appended_at,
               segment_batch_outcome(b.log_id, b.base_offset, b.transaction_id), b.origin
        FROM segment_batch b
        WHERE b.log_id = p_log_id AND b.base_offset < p_offset ORDER BY b.base_offset DESC LIMIT max_batches;
    ELSE
        RETURN QUERY
        SELECT b.base_offset, b.base_offset + b.count, b.hash_min, b.hash_max, b.appended_at,
               segment_batch_outcome(b.log_id, b.base_offset, b.transaction_id), b.origin
        FROM segment_batch b
        WHERE b.log_id = p_log_id AND b.base_offset >= (SELECT segment_batch_at(p_log_id, p_offset))
          AND b.base_offset + b.count > p_offset
        ORDER BY b.base_offset LIMIT max_batches;
    END IF;
END
$$;

-- Return the first offset appended at or after a time, between `low` and the stable offset. Binary search works
-- because appended_at never decreases within a log.
CREATE FUNCTION segment_offset_at(log segment_log, p_time timestamptz, low bigint) RETURNS bigint
LANGUAGE plpgsql STABLE
SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off AS $$
DECLARE
    high  bigint := segment_stable_offset(log);  -- The result is always in [low, high].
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
            low := greatest(entry.end_offset, (low + high) / 2 + 1);  -- A gap can follow a kept batch.
        END IF;
    END LOOP;
    RETURN high;
END
$$;

-- Close a log to appends and return its final end offset. No batch is newer than terminated_at, even if the clock was set back.
CREATE FUNCTION segment_terminate(
    p_incarnation bigint, p_segment_id bigint,
    OUT error text, OUT final_offset bigint
) LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off AS $$
DECLARE
    log segment_log;
BEGIN
    SELECT * INTO log FROM segment_lock(p_incarnation, p_segment_id);
    IF NOT FOUND THEN
        error := 'missing';
    ELSE
        final_offset := segment_end_offset(log);
        UPDATE segment_log SET end_offset = final_offset, terminated_at = greatest(clock_timestamp(), (
            SELECT b.appended_at FROM segment_batch b WHERE b.log_id = log.log_id ORDER BY b.base_offset DESC LIMIT 1))
        WHERE log_id = log.log_id AND end_offset IS NULL;
    END IF;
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
    DELETE FROM segment_aborted WHERE log_id = ANY (logs);
    DELETE FROM segment_target WHERE log_id = ANY (logs);
    DELETE FROM segment_log WHERE log_id = ANY (logs);

    DELETE FROM segment_trim_search
    WHERE incarnation = p_incarnation AND NOT EXISTS (SELECT FROM segment_log WHERE incarnation = p_incarnation);
    DELETE FROM segment_stamp
    WHERE incarnation = p_incarnation AND NOT EXISTS (SELECT FROM segment_log WHERE incarnation = p_incarnation);
END
$$;

-- Return the batches that start at `offsets`, in that order, whatever the outcome of their transactions.
-- Deleted and skipped batches are left out. Only the first batch may exceed max_bytes.
CREATE FUNCTION segment_read_listed(p_incarnation bigint, p_segment_id bigint, offsets bigint[], max_bytes bigint)
RETURNS TABLE (at_offset bigint, messages integer, payload bytea, location jsonb, outcome text, written_in uuid, schema_version integer)
LANGUAGE plpgsql STABLE
SET enable_seqscan = off SET enable_bitmapscan = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    target_id   bigint;
    has_schemas boolean := EXISTS (SELECT FROM scalable_topicschema s WHERE s.topic_id = p_incarnation);
    schema_period tstzrange := 'empty';
    batch       record;
    total_bytes bigint := 0;
BEGIN
    SELECT l.log_id INTO target_id FROM segment_log l WHERE l.incarnation = p_incarnation AND l.segment_id = p_segment_id;
    FOREACH at_offset IN ARRAY offsets LOOP
        SELECT b.count, b.payload, b.payload_table, b.payload_id, b.transaction_id, b.appended_at, segment_batch_bytes(b) AS size_bytes,
               segment_location(b.log_id, b.ledger_id, b.entry_id, b.entry_bytes, b.checksum) AS location
        INTO batch FROM segment_batch b WHERE b.log_id = target_id AND b.base_offset = at_offset;
        CONTINUE WHEN NOT FOUND OR batch.transaction_id = segment_hidden_id();
        EXIT WHEN total_bytes > 0 AND total_bytes + batch.size_bytes > max_bytes;
        total_bytes := total_bytes + batch.size_bytes;

        messages := batch.count;
        payload := coalesce(batch.payload, segment_payload(batch.payload_table, batch.payload_id), '');
        location := batch.location;
        outcome := coalesce(segment_batch_outcome(target_id, at_offset, batch.transaction_id), 'committed');
        written_in := batch.transaction_id;
        IF has_schemas AND NOT schema_period @> batch.appended_at THEN
            SELECT * INTO schema_version, schema_period FROM segment_schema_period(p_incarnation, batch.appended_at);
        END IF;
        RETURN NEXT;
    END LOOP;
END
$$;
