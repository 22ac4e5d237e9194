-- Trimming: select batches and delete them. See docs/design/storage.md.

-- List a log's first batches whose last message is in [low, high) and below the stable offset.
-- A batch is deletable unless it is *spared*. These batches are spared:
--
-- * a batch with a message that one of the cursors in `holders` has not acknowledged;
-- * a batch that is delayed until due_after_ms or later, unless there are `queues` and all have acknowledged the batch.
CREATE FUNCTION segment_examine(
    log segment_log, low bigint, high bigint, holders text[], queues text[], due_after_ms bigint, max_batches integer
) RETURNS TABLE (offsets int8range, appended_at timestamptz, size_bytes integer, inline_bytes integer, is_deletable boolean)
LANGUAGE plpgsql STABLE
SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off SET jit = off
SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    holder_ids      bigint[];
    holder_frontier bigint;
    queue_ids       bigint[];
    queue_frontier  bigint;
BEGIN
    SELECT array_agg(c.cursor_id) FILTER (WHERE c.subscription = ANY (holders)),
           min(at.frontier) FILTER (WHERE c.subscription = ANY (holders)),
           array_agg(c.cursor_id), coalesce(min(at.frontier), 0)
    INTO holder_ids, holder_frontier, queue_ids, queue_frontier
    FROM segment_cursor c, segment_current_position(c.cursor_id) AS at
    WHERE c.log_id = log.log_id AND c.subscription = ANY (holders || queues);

    low := greatest(low, segment_first_offset(log));
    high := least(high, segment_stable_offset(log));

    RETURN QUERY
    SELECT int8range(b.base_offset, b.base_offset + b.count), b.appended_at,
           segment_batch_bytes(b), coalesce(octet_length(b.payload), 0),
      CASE
          WHEN segment_batch_outcome(b.log_id, b.base_offset, b.transaction_id) = 'aborted' THEN true
          WHEN b.base_offset + b.count > CASE WHEN b.deliver_at_ms >= due_after_ms THEN queue_frontier ELSE holder_frontier END
          THEN false
          ELSE NOT EXISTS (
              SELECT FROM segment_pending p
              WHERE p.cursor_id = ANY (CASE WHEN b.deliver_at_ms >= due_after_ms THEN queue_ids ELSE holder_ids END)
                AND p.first_offset >= b.base_offset AND p.first_offset < b.base_offset + b.count OFFSET 0) END
    FROM segment_batch b
    WHERE b.log_id = log.log_id AND b.base_offset >= (SELECT segment_batch_at(log.log_id, low)) AND b.base_offset < high
      AND b.base_offset + b.count > low AND b.base_offset + b.count <= high
    ORDER BY b.base_offset LIMIT max_batches;
END
$$;

-- In each log, skip the spared batches from `lows` on. Return the offset reached, and whether a deletable batch is there.
-- Once max_batches have been skipped in total, the function examines only one batch of each further log.
CREATE FUNCTION segment_skip_spared(
    p_incarnation bigint, segment_ids bigint[], lows bigint[], highs bigint[], holders text[], queues text[],
    due_after_ms bigint, max_batches integer
) RETURNS TABLE (segment bigint, first_offset bigint, next_offset bigint, skipped integer, has_deletable boolean)
LANGUAGE plpgsql STABLE
SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off SET jit = off
SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    log   segment_log;
    batch record;
BEGIN
    FOR i IN 1 .. cardinality(segment_ids) LOOP
        segment := segment_ids[i];
        SELECT * INTO log FROM segment_log l WHERE l.incarnation = p_incarnation AND l.segment_id = segment;
        CONTINUE WHEN NOT FOUND;
        first_offset := segment_first_offset(log);
        next_offset := greatest(first_offset, lows[i]);
        skipped := 0;
        has_deletable := false;

        WHILE next_offset < least(highs[i], log.end_offset) LOOP
            -- The first batch is usually deletable, so the pages start small and double.
            FOR batch IN
                SELECT * FROM segment_examine(
                    log, next_offset, highs[i], holders, queues, due_after_ms, greatest(1, least(skipped, max_batches - skipped)))
            LOOP
                has_deletable := batch.is_deletable;
                EXIT WHEN has_deletable;
                next_offset := upper(batch.offsets);
                skipped := skipped + 1;
            END LOOP;
            EXIT WHEN NOT FOUND OR has_deletable OR skipped >= max_batches;
        END LOOP;

        max_batches := max_batches - skipped;
        RETURN NEXT;
    END LOOP;
END
$$;

-- List a log's delayed batches that were due before a time, earliest first.
CREATE FUNCTION segment_list_overdue(p_log_id bigint, due_before_ms bigint, max_batches integer) RETURNS SETOF int8range
LANGUAGE plpgsql STABLE
SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off SET jit = off
SET plan_cache_mode = force_generic_plan AS $$
BEGIN
    RETURN QUERY
    SELECT int8range(b.base_offset, b.base_offset + b.count) FROM segment_batch b
    WHERE b.log_id = p_log_id AND b.deliver_at_ms < due_before_ms ORDER BY b.deliver_at_ms LIMIT max_batches;
END
$$;

-- A trim adds a pending range for each batch that the trim passes and a queue has not dispatched. This function bounds
-- that work. If a queue is more than max_batches behind one of `offsets`, which must be stable, the function adds the
-- pending ranges of max_batches batches in advance, and returns true.
CREATE FUNCTION segment_prepare_trim(p_incarnation bigint, segment_ids bigint[], offsets bigint[], max_batches integer)
RETURNS boolean LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off SET jit = off AS $$
DECLARE
    queue  record;
    state  segment_position;
    target bigint;
BEGIN
    FOR queue IN
        SELECT c.cursor_id, c.log_id, at.incarnation, at.frontier, wanted.high
        FROM unnest(segment_ids, offsets) AS wanted (id, high), segment_find_logs(p_incarnation, ARRAY[wanted.id]) AS l,
             scalable_subscription s, segment_log_cursors(l.log_id, s.name) AS c, segment_current_position(c.cursor_id) AS at
        WHERE s.topic_id = p_incarnation AND s.type = 'QUEUE'
          AND wanted.high - l.start_offset > max_batches AND wanted.high - at.frontier > max_batches
    LOOP
        SELECT b.base_offset INTO target FROM segment_batch b
        WHERE b.log_id = queue.log_id AND b.base_offset >= queue.frontier AND b.base_offset < queue.high
        ORDER BY b.base_offset OFFSET max_batches LIMIT 1;
        CONTINUE WHEN NOT FOUND;

        PERFORM FROM segment_cursor c WHERE c.cursor_id = queue.cursor_id FOR NO KEY UPDATE;
        state := segment_current_position(queue.cursor_id);
        IF state.incarnation = queue.incarnation THEN
            PERFORM segment_save_position(state, segment_advance_frontier(state, queue.log_id, target));
        END IF;
        RETURN true;
    END LOOP;
    RETURN false;
END
$$;

-- Delete the batches in `offsets` from several logs, and move each log's start offset and cursors past those batches.
-- Earlier batches are kept. They remain pending ranges of the cursors in `queues` that have not acknowledged them.
-- The cursors' fencing tokens stay, so connected consumers continue undisturbed.
--
-- Return a row per log. `missed` maps each subscription to the number of unacknowledged messages that the subscription lost.
CREATE FUNCTION segment_trim(p_incarnation bigint, segment_ids bigint[], offsets int8multirange[], queues text[])
RETURNS TABLE (segment bigint, deleted bigint, visible bigint, missed jsonb) LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS $$
DECLARE
    log        segment_log;
    cursor     segment_cursor;
    cursor_ids bigint[];
    before     segment_position;
    after      segment_position;
    removed    int8multirange;
    hidden     int8multirange;
    lost       int8multirange;
    part       int8range;
    new_start  bigint;
    old_bytes  bigint;
    freed      bigint;
    messages   bigint;
BEGIN
    PERFORM FROM segment_log l WHERE l.incarnation = p_incarnation AND l.segment_id = ANY (segment_ids)
    ORDER BY l.segment_id FOR NO KEY UPDATE;
    PERFORM segment_save_sequences(l.log_id, upper(offsets[array_position(segment_ids, l.segment_id)]), l.start_offset)
    FROM segment_log l WHERE l.incarnation = p_incarnation AND l.segment_id = ANY (segment_ids);

    -- Lock only the cursors that the trim must move. The caller's topic lock keeps the other cursors from moving back.
    cursor_ids := ARRAY(
        SELECT c.cursor_id FROM segment_cursor c WHERE c.cursor_id = ANY (ARRAY(
            SELECT behind.cursor_id FROM segment_log l JOIN segment_cursor behind USING (log_id)
            WHERE l.incarnation = p_incarnation AND l.segment_id = ANY (segment_ids)
              AND (segment_current_position(behind.cursor_id)).position < upper(offsets[array_position(segment_ids, l.segment_id)])))
        ORDER BY c.cursor_id FOR NO KEY UPDATE);

    FOR log IN SELECT * FROM segment_log l WHERE l.incarnation = p_incarnation AND l.segment_id = ANY (segment_ids) LOOP
        segment := log.segment_id;
        removed := offsets[array_position(segment_ids, segment)];
        new_start := greatest(log.start_offset, upper(removed));
        hidden := segment_aborted_offsets(log.log_id, lower(removed), new_start);
        old_bytes := log.kept_bytes + segment_bytes_from(log.log_id, log.start_offset);

        WITH gone AS (
            -- Delete by key. A row's ctid changes if its payload is being moved.
            DELETE FROM segment_batch b WHERE b.log_id = log.log_id AND b.base_offset = ANY (ARRAY(
                SELECT selected.base_offset FROM unnest(removed) AS wanted, LATERAL (
                    SELECT a.base_offset FROM segment_batch a
                    WHERE a.log_id = log.log_id AND a.base_offset >= lower(wanted) AND a.base_offset < upper(wanted)
                    OFFSET 0) AS selected))
            RETURNING b.count, segment_batch_bytes(b) AS size_bytes
        )
        SELECT coalesce(sum(gone.count), 0), coalesce(sum(gone.size_bytes), 0) INTO deleted, freed FROM gone;
        visible := segment_count_offsets(removed - hidden);

        -- Move the cursors, and count the unacknowledged messages that each subscription loses.
        missed := '{}';
        FOR cursor IN SELECT * FROM segment_cursor c WHERE c.log_id = log.log_id AND c.cursor_id = ANY (cursor_ids) LOOP
            before := segment_current_position(cursor.cursor_id);
            after := before;
            lost := CASE WHEN cursor.subscription = ANY (queues) THEN removed ELSE multirange(int8range(0, new_start)) END;
            FOR part IN SELECT unnest(lost * multirange(int8range(before.position, before.frontier))) LOOP
                after := segment_remove_pending(after, log.log_id, lower(part), upper(part));
            END LOOP;

            messages := before.pending - after.pending
                      + segment_count_offsets(lost * multirange(int8range(before.frontier, NULL))
                                              - segment_invisible_offsets(log.log_id, cursor.subscription, before.frontier, new_start));

            IF cursor.subscription = ANY (queues) THEN
                after := segment_advance_frontier(after, log.log_id, new_start);
            END IF;
            after.frontier := greatest(after.frontier, new_start);
            after.missed_from := coalesce(before.missed_from, CASE WHEN messages > 0 THEN before.position END);
            PERFORM segment_save_position(before, after);

            missed := missed || jsonb_build_object(cursor.subscription, greatest(
                messages, (missed -> cursor.subscription)::bigint));
        END LOOP;

        -- Delete the aborted ranges and targets whose batches are all gone.
        DELETE FROM segment_aborted a WHERE a.log_id = log.log_id AND a.end_offset <= new_start AND NOT EXISTS (
            SELECT FROM segment_batch b
            WHERE b.log_id = log.log_id AND b.base_offset >= a.first_offset AND b.base_offset < a.end_offset);
        DELETE FROM segment_target t WHERE t.log_id = log.log_id AND t.end_offset <= new_start AND NOT EXISTS (
            SELECT FROM segment_batch b WHERE b.log_id = log.log_id AND b.base_offset = t.first_offset);

        UPDATE segment_log l
        SET start_offset = new_start, kept_bytes = old_bytes - freed - segment_bytes_from(log.log_id, new_start)
        WHERE l.log_id = log.log_id;
        RETURN NEXT;
    END LOOP;
END
$$;
