-- The set-aside messages of stream subscriptions. The Python code and docs/design/ordered-delivery.md call them
-- "pending messages". In SQL, "pending" covers every row of segment_pending (see cursors.sql).
--
-- A set-aside message has a row with a key_id in segment_pending. The owner of the key range moves past the message
-- without acknowledging it. The caller has locked the subscription.
--
-- Queries by key compare `cursor_id + 0`, which the primary key does not have. A plan that was made for a small table
-- thus cannot scan all rows of a cursor.

-- Apply a list of CursorChange objects, and return each cursor's ordered position. Return NULL and stop if a change
-- reaches beyond the stable offset, or skips more than max_unfinished messages that the change does not list as passed.
CREATE FUNCTION segment_set_aside(p_incarnation bigint, p_subscription text, changes jsonb, max_unfinished integer)
RETURNS TABLE (segment bigint, ordered_position bigint) LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    change  record;
    before  segment_position;
    after   segment_position;
    unread  int8multirange;
    run     int8range;
    added   bigint;
    removed bigint;
BEGIN
    FOR change IN
        SELECT r.*, stored.* FROM jsonb_to_recordset(changes) AS r (
            segment_id bigint, first_hash integer, passed int8multirange, offsets bigint[], key_ids bigint[],
            finished_offsets bigint[], finished_key_ids bigint[]),
        LATERAL (SELECT l.log_id, segment_stable_offset(l) AS stable, c.cursor_id
                 FROM segment_log l, LATERAL (
                     SELECT cursor_id FROM segment_cursor
                     WHERE log_id = l.log_id AND subscription = p_subscription AND hash_start = r.first_hash OFFSET 0) AS c
                 WHERE l.incarnation = p_incarnation AND l.segment_id = r.segment_id LIMIT 1) AS stored
        ORDER BY stored.cursor_id
    LOOP
        PERFORM FROM segment_cursor c WHERE c.cursor_id = change.cursor_id FOR NO KEY UPDATE;
        CONTINUE WHEN NOT FOUND;

        segment := change.segment_id;
        before := segment_current_position(change.cursor_id);
        after := before;
        IF upper(change.passed) > change.stable OR max_unfinished < segment_count_offsets(
            multirange(int8range(before.frontier, greatest(before.frontier, upper(change.passed)))) - change.passed)
        THEN
            ordered_position := NULL;
            RETURN NEXT;
            RETURN;
        END IF;

        -- A message that was skipped, evicted or hidden meanwhile must not come back.
        unread := CASE WHEN change.offsets = '{}' THEN '{}' ELSE
            segment_ordered_offsets(before) - segment_aborted_offsets(
                change.log_id, before.frontier, (SELECT max(at) + 1 FROM unnest(change.offsets) AS at)) END;

        FOR run IN SELECT unnest(change.passed) LOOP
            after := segment_acknowledge_range(after, change.log_id, lower(run), upper(run), true);
        END LOOP;

        -- The loop above has acknowledged all passed offsets. Add the set-aside messages back, each with its key id.
        INSERT INTO segment_pending (cursor_id, first_offset, end_offset, batch_offset, due_at, deliveries, key_id)
        SELECT change.cursor_id, new.at, new.at + 1, b.base_offset,
               greatest(statement_timestamp(), before.due_floor, segment_due_at(b.deliver_at_ms)), 0, new.key_id
        FROM unnest(change.offsets, change.key_ids) AS new (at, key_id),
        LATERAL (SELECT a.base_offset, a.deliver_at_ms FROM segment_batch a
                 WHERE a.log_id = change.log_id AND a.base_offset <= new.at ORDER BY a.base_offset DESC LIMIT 1) AS b
        WHERE unread @> new.at;
        GET DIAGNOSTICS added = ROW_COUNT;

        -- Remove the set-aside messages that are now acknowledged.
        DELETE FROM segment_pending d WHERE d.ctid = ANY (ARRAY(
            SELECT (SELECT p.ctid FROM segment_pending p
                    WHERE p.key_id = done.key_id AND p.cursor_id + 0 = change.cursor_id AND p.first_offset = done.at)
            FROM unnest(change.finished_offsets, change.finished_key_ids) AS done (at, key_id)));
        GET DIAGNOSTICS removed = ROW_COUNT;

        after.set_aside := after.set_aside + added - removed;
        after.pending := after.pending + added - removed;
        after.ranges := after.ranges + added - removed;
        ordered_position := segment_ordered_position(segment_save_position(before, after));
        RETURN NEXT;
    END LOOP;
END
$$;

-- List the next set-aside messages of some keys, given as a list of KeyScan objects.
-- `is_held` means that a transaction has reserved the message.
CREATE FUNCTION segment_list_set_aside(p_incarnation bigint, p_subscription text, scans jsonb)
RETURNS TABLE (id bigint, segment bigint, at_offset bigint, base_offset bigint, is_held boolean) LANGUAGE plpgsql STABLE
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS $$
BEGIN
    RETURN QUERY
    -- Skip through the index from cursor to cursor, which avoids the segments where the keys have no messages. Going
    -- backward also avoids the dead rows of a key's finished messages.
    WITH RECURSIVE places (key_id, cursor_id) AS (
        SELECT scan.key_id, 9223372036854775807 FROM jsonb_to_recordset(scans) AS scan (key_id bigint)
        UNION ALL
        SELECT places.key_id, previous.cursor_id FROM places, LATERAL (
            SELECT p.cursor_id FROM segment_pending p WHERE p.key_id = places.key_id AND p.cursor_id + 0 < places.cursor_id
            ORDER BY p.cursor_id + 0 DESC LIMIT 1) AS previous
    ), cursors AS MATERIALIZED (
        SELECT l.segment_id::bigint, c.cursor_id, c.hash_start, c.hash_end, (segment_current_position(c.cursor_id)).position,
               c.incarnation
        FROM (SELECT DISTINCT cursor_id FROM places) AS used,
        LATERAL (SELECT * FROM segment_cursor WHERE cursor_id = used.cursor_id OFFSET 0) AS c,
        LATERAL (SELECT * FROM segment_log WHERE log_id = c.log_id OFFSET 0) AS l
        WHERE c.subscription = p_subscription AND l.incarnation = p_incarnation
    ), messages AS MATERIALIZED (
        SELECT scan.key_id, found.* FROM jsonb_to_recordset(scans) AS scan (key_id bigint, after bigint[], max_messages integer),
        LATERAL (
            SELECT c.segment_id, row.first_offset, row.batch_offset, c.cursor_id, c.incarnation FROM cursors c, LATERAL (
                SELECT p.first_offset, p.batch_offset FROM segment_pending p
                WHERE p.key_id = scan.key_id AND p.cursor_id + 0 = c.cursor_id
                  AND p.first_offset > CASE WHEN c.segment_id = scan.after[1] THEN scan.after[2] ELSE c.position - 1 END
                ORDER BY p.first_offset LIMIT scan.max_messages) AS row
            WHERE scan.key_id & 65535 BETWEEN c.hash_start AND c.hash_end AND c.segment_id >= coalesce(scan.after[1], 0)
            ORDER BY 1, 2 LIMIT scan.max_messages) AS found
    ), reserved AS MATERIALIZED (
        -- Starting at the oldest listed message avoids the dead rows of earlier reservations.
        SELECT oldest.cursor_id, (
            SELECT coalesce(range_agg(h.offsets), '{}') FROM transaction_hold h
            WHERE h.cursor_id = oldest.cursor_id AND upper(h.offsets) > oldest.first_offset
              AND h.cursor_incarnation = oldest.incarnation) AS offsets
        FROM (SELECT m.cursor_id, m.incarnation, min(m.first_offset) AS first_offset FROM messages m GROUP BY 1, 2) AS oldest
    )
    SELECT m.key_id, m.segment_id, m.first_offset, m.batch_offset, reserved.offsets @> m.first_offset
    FROM messages m JOIN reserved USING (cursor_id);
END
$$;

-- Count a subscription's set-aside messages whose key id is below end_key_id. Stop counting at max_messages.
CREATE FUNCTION segment_count_set_aside_below(
    p_incarnation bigint, p_subscription text, p_subscription_id bigint, end_key_id bigint, max_messages integer
) RETURNS bigint LANGUAGE plpgsql STABLE
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS $$
BEGIN
    RETURN (
        WITH cursors AS MATERIALIZED (
            SELECT c.cursor_id, c.hash_start, c.hash_end FROM segment_set_aside_cursor used,
            LATERAL (SELECT * FROM segment_cursor WHERE cursor_id = used.cursor_id OFFSET 0) AS c
            WHERE used.incarnation = p_incarnation AND used.subscription = p_subscription)
        SELECT count(*) FROM (
            SELECT FROM scalable_pendingkey k JOIN cursors c ON k.key_id & 65535 BETWEEN c.hash_start AND c.hash_end,
            LATERAL (SELECT FROM segment_pending p WHERE p.key_id = k.key_id AND p.cursor_id + 0 = c.cursor_id OFFSET 0) AS p
            WHERE k.subscription_id = p_subscription_id AND k.key_id < end_key_id LIMIT max_messages) AS counted);
END
$$;

-- Count a subscription's set-aside messages.
CREATE FUNCTION segment_total_set_aside(p_incarnation bigint, p_subscription text) RETURNS bigint LANGUAGE plpgsql STABLE
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS $$
BEGIN
    RETURN (
        SELECT coalesce(sum((segment_current_position(c.cursor_id)).set_aside), 0) FROM segment_set_aside_cursor c
        WHERE c.incarnation = p_incarnation AND c.subscription = p_subscription);
END
$$;

-- Turn a subscription's set-aside messages into ordinary pending ranges, so that the owners of the key ranges deliver
-- them in order again. The caller has locked the cursors.
CREATE FUNCTION segment_restore_order(p_incarnation bigint, p_subscription text) RETURNS void LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS $$
DECLARE
    before segment_position;
    after  segment_position;
BEGIN
    FOR before IN
        SELECT state.* FROM segment_log l JOIN segment_cursor c USING (log_id), segment_current_position(c.cursor_id) AS state
        WHERE l.incarnation = p_incarnation AND c.subscription = p_subscription AND state.set_aside > 0
    LOOP
        UPDATE segment_pending p SET key_id = NULL WHERE p.cursor_id = before.cursor_id AND p.key_id IS NOT NULL;
        after := before;
        after.set_aside := 0;
        after.passed := 0;
        PERFORM segment_save_position(before, after);
    END LOOP;
END
$$;
