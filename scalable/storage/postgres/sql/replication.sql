-- Geo-replication. See docs/design/replication.md.

-- List the batches of the stable offsets [first, end) of several logs, oldest first, within the limits of segment_read_pages.
-- Once a log in parent_ids has no more batches, the list ends at the time at which that log was sealed.
-- The function examines one batch per log, and one batch per result.
CREATE FUNCTION segment_list_oldest(
    p_incarnation bigint, segment_ids bigint[], firsts bigint[], ends bigint[], parent_ids bigint[], max_bytes bigint,
    max_batches integer
) RETURNS TABLE (segment bigint, until_offset bigint)
LANGUAGE plpgsql STABLE
SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off SET jit = off
SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    log           segment_log;
    log_ids       bigint[];
    seal_times    timestamptz[];
    -- The end and the size of each log's next batch. The size is NULL until the log's first batch has been looked up.
    offsets       bigint[];
    sizes         integer[];
    -- A priority queue: the indexes of the logs, sorted by the time of each log's next batch.
    queue         integer[] := '{}';
    times         timestamptz[] := '{}';
    place         integer;
    i             integer;
    batch         record;
    until_time    timestamptz := 'infinity';
    total_bytes   bigint := 0;
    total_batches integer := 0;
BEGIN
    FOR i IN 1 .. cardinality(segment_ids) LOOP
        SELECT * INTO log FROM segment_log l WHERE l.incarnation = p_incarnation AND l.segment_id = segment_ids[i];
        CONTINUE WHEN NOT FOUND;
        log_ids[i] := log.log_id;
        offsets[i] := greatest(firsts[i], log.start_offset);
        queue := queue || i;
        times := times || '-infinity'::timestamptz;
        seal_times[i] := CASE WHEN log.segment_id = ANY (parent_ids) THEN log.terminated_at END;
    END LOOP;

    WHILE queue <> '{}' AND times[1] <= until_time AND total_batches < max_batches LOOP
        i := queue[1];
        queue := queue[2:];
        times := times[2:];

        IF sizes[i] IS NOT NULL THEN
            total_bytes := total_bytes + sizes[i];
            EXIT WHEN total_batches > 0 AND total_bytes > max_bytes;
            total_batches := total_batches + 1;
            segment := segment_ids[i];
            until_offset := offsets[i];
            RETURN NEXT;
        END IF;

        IF offsets[i] >= ends[i] THEN
            until_time := least(until_time, seal_times[i]);
            CONTINUE;
        END IF;

        SELECT b.base_offset + b.count AS end_offset, b.appended_at, segment_batch_bytes(b) AS size_bytes,
               segment_batch_outcome(b.log_id, b.base_offset, b.transaction_id) AS outcome
        INTO batch FROM segment_batch b
        WHERE b.log_id = log_ids[i] AND b.base_offset <= offsets[i] ORDER BY b.base_offset DESC LIMIT 1;
        offsets[i] := batch.end_offset;
        sizes[i] := CASE WHEN batch.outcome = 'aborted' THEN 0 ELSE batch.size_bytes END;

        place := width_bucket(batch.appended_at, times);
        queue := queue[:place] || i || queue[place + 1:];
        times := times[:place] || batch.appended_at || times[place + 1:];
    END LOOP;
END
$$;
