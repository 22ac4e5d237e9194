-- Show and change a queue's jobs, for an operator. See docs/design/queues.md#operators.
--
-- A job below the frontier is part of a pending range. The jobs from the frontier on are *unreached*, and have no row.
-- These functions describe an unreached batch as the pending range that it would become.

CREATE FUNCTION segment_job_state(job segment_pending) RETURNS text LANGUAGE sql STABLE AS $$
    SELECT CASE WHEN job.due_at <= statement_timestamp() THEN 'ready' WHEN job.session IS NOT NULL THEN 'running'
                WHEN job.deliveries > 0 THEN 'retrying' ELSE 'scheduled' END
$$;

CREATE FUNCTION segment_is_reserved(job segment_pending) RETURNS boolean LANGUAGE sql STABLE AS $$
    SELECT job.session IS NOT NULL AND job.due_at >= '9999-01-01'
$$;

-- Return the cursors of a queue that may have jobs.
CREATE FUNCTION segment_list_queue_cursors(p_incarnation bigint, p_subscription text)
RETURNS TABLE (segment_id bigint, log_id bigint, stable_offset bigint, state segment_position) LANGUAGE plpgsql STABLE ROWS 10
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS $$
BEGIN
    RETURN QUERY
    SELECT l.segment_id, l.log_id, stable_end, at
    FROM segment_log l, LATERAL (SELECT * FROM segment_log_cursors(l.log_id, p_subscription) OFFSET 0) AS c,
         segment_current_position(c.cursor_id) AS at, segment_stable_offset(l) AS stable_end
    WHERE l.incarnation = p_incarnation AND at.position < stable_end;
END
$$;

-- Return the first pending ranges that have a state: the longest held if they are running, or else the soonest due.
CREATE FUNCTION segment_list_reached(state segment_position, job_state text, max_ranges integer)
RETURNS SETOF segment_pending LANGUAGE plpgsql STABLE ROWS 100
SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off SET jit = off
SET plan_cache_mode = force_generic_plan AS $$
BEGIN
    IF state.ranges = 0 THEN
        RETURN;
    ELSIF job_state = 'running' THEN
        RETURN QUERY
        SELECT * FROM segment_list_claims(state.cursor_id, state.position, state.frontier) AS p
        WHERE p.due_at > statement_timestamp() ORDER BY segment_claimed_at_ms(p.session), p.first_offset LIMIT max_ranges;
    ELSIF job_state = 'ready' THEN
        RETURN QUERY
        SELECT * FROM segment_pending p
        WHERE p.cursor_id = state.cursor_id AND p.due_at BETWEEN state.due_floor AND statement_timestamp()
        ORDER BY p.due_at, p.first_offset LIMIT max_ranges;
    ELSE
        RETURN QUERY
        SELECT * FROM segment_pending p
        WHERE p.cursor_id + 0 = state.cursor_id AND p.session IS NULL AND p.key_id IS NULL
          AND least(p.deliveries, 1) = (job_state = 'retrying')::integer AND p.due_at > statement_timestamp()
        ORDER BY p.due_at, p.first_offset LIMIT max_ranges;
    END IF;
END
$$;

-- Examine the first batches that have offsets in [low, high), where `low` is not below the frontier. With by_due_time,
-- examine the log's delayed batches that are due soonest instead. Each gives a row, so that the caller can tell whether
-- max_batches was reached. Only those with is_job are unreached jobs of the subscription.
CREATE FUNCTION segment_list_unreached(
    p_log_id bigint, p_subscription text, low bigint, high bigint, by_due_time boolean, max_batches integer
) RETURNS TABLE (job segment_pending, is_job boolean) LANGUAGE plpgsql STABLE ROWS 100
SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off SET jit = off
SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    has_targets boolean;
BEGIN
    IF low >= high THEN
        RETURN;
    END IF;
    has_targets := EXISTS (SELECT FROM segment_target t WHERE t.log_id = p_log_id AND t.end_offset > low);

    RETURN QUERY
    SELECT segment_pending_row(
               cursor_id => NULL, first_offset => greatest(b.base_offset, low), end_offset => least(b.base_offset + b.count, high),
               batch_offset => b.base_offset,
               due_at => greatest(least(b.appended_at, statement_timestamp()), segment_due_at(b.deliver_at_ms))),
           CASE WHEN b.base_offset + b.count <= low OR b.base_offset >= high THEN false
                WHEN segment_batch_outcome(p_log_id, b.base_offset, b.transaction_id) = 'aborted' THEN false
                WHEN has_targets THEN NOT segment_is_excluded(p_log_id, p_subscription, b.base_offset)
                ELSE true END
    FROM (
        (SELECT a.base_offset, a.count, a.appended_at, a.deliver_at_ms, a.transaction_id FROM segment_batch a
         WHERE NOT by_due_time AND a.log_id = p_log_id AND a.base_offset >= (SELECT segment_batch_at(p_log_id, low))
           AND a.base_offset < high AND a.base_offset + a.count > low
         ORDER BY a.base_offset LIMIT max_batches)
        UNION ALL
        (SELECT a.base_offset, a.count, a.appended_at, a.deliver_at_ms, a.transaction_id FROM segment_batch a
         WHERE by_due_time AND a.log_id = p_log_id AND a.deliver_at_ms > (SELECT segment_microseconds(statement_timestamp()) / 1000)
         ORDER BY a.deliver_at_ms LIMIT max_batches)) AS b;
END
$$;

-- Count a cursor's jobs in each *group*, but examine only max_ranges + 1 ranges of each. A group is a state of the pending
-- ranges, or one of two samples of the unreached batches: `next` are the first, and `delayed` are due soonest.
CREATE FUNCTION segment_count_jobs(
    p_log_id bigint, p_subscription text, state segment_position, stable_offset bigint, max_ranges integer
) RETURNS TABLE (job_group text, jobs bigint, scheduled_jobs bigint, is_complete boolean) LANGUAGE sql STABLE AS $$
    SELECT wanted, coalesce(counted.jobs, 0), 0, wanted = 'running' OR counted.ranges <= max_ranges
    FROM unnest(ARRAY['ready', 'running', 'retrying', 'scheduled']) AS wanted, LATERAL (
        SELECT sum(p.end_offset - p.first_offset)::bigint AS jobs, count(*) AS ranges
        FROM segment_list_reached(state, wanted, CASE WHEN wanted <> 'running' THEN max_ranges + 1 END) AS p) AS counted
    UNION ALL
    SELECT wanted, coalesce(counted.jobs, 0), coalesce(counted.scheduled, 0), counted.batches <= max_ranges
    FROM unnest(ARRAY['next', 'delayed']) AS wanted, LATERAL (
        SELECT sum(size) FILTER (WHERE u.is_job)::bigint AS jobs, count(*) AS batches,
               sum(size) FILTER (WHERE u.is_job AND (u.job).due_at > statement_timestamp())::bigint AS scheduled
        FROM segment_list_unreached(p_log_id, p_subscription, state.frontier, stable_offset, wanted = 'delayed', max_ranges + 1) AS u,
             LATERAL (SELECT (u.job).end_offset - (u.job).first_offset) AS sized (size)) AS counted
$$;

-- Return a cursor's first ranges of jobs that have a state. They are ordered by `rank`, and then by first_offset.
-- A consumer gets the pending ranges that are due before any unreached job, and the unreached jobs by offset.
CREATE FUNCTION segment_list_jobs(
    p_log_id bigint, p_subscription text, state segment_position, stable_offset bigint, job_state text,
    max_ranges integer, max_batches integer
) RETURNS TABLE (job segment_pending, rank bigint[]) LANGUAGE sql STABLE AS $$
    SELECT * FROM (
        SELECT p, ARRAY[0, CASE WHEN job_state = 'running' THEN segment_claimed_at_ms(p.session) ELSE segment_microseconds(p.due_at) END]
        FROM segment_list_reached(state, job_state, max_ranges) AS p
        UNION ALL
        SELECT u.job, CASE WHEN job_state = 'scheduled' THEN ARRAY[0, segment_microseconds((u.job).due_at)]
                           ELSE ARRAY[1, row_number() OVER (ORDER BY (u.job).first_offset)] END
        FROM (
            SELECT DISTINCT sampled.job FROM unnest(ARRAY[false, true]) AS by_due_time, segment_list_unreached(
                p_log_id, p_subscription, state.frontier, stable_offset, by_due_time, max_batches + 1) AS sampled
            WHERE (job_state = 'scheduled' OR job_state = 'ready' AND NOT by_due_time)
              AND sampled.is_job AND segment_job_state(sampled.job) = job_state) AS u
    ) AS listed (job, rank) ORDER BY listed.rank, (listed.job).first_offset LIMIT max_ranges
$$;

-- Return the first ranges of jobs among some offsets, by offset. A batch that the subscription never gets has a row
-- without is_job, so that max_ranges bounds the work.
CREATE FUNCTION segment_find_jobs(
    p_log_id bigint, p_subscription text, state segment_position, offsets int8multirange, max_ranges integer
) RETURNS TABLE (job segment_pending, is_job boolean) LANGUAGE plpgsql STABLE ROWS 100
SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off SET jit = off
SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    part     int8range;
    returned integer;
BEGIN
    FOR part IN SELECT unnest(offsets * multirange(int8range(state.position, state.frontier))) LOOP
        RETURN QUERY
        SELECT segment_pending_row(
            p.cursor_id, greatest(p.first_offset, lower(part)), least(p.end_offset, upper(part)), p.batch_offset, p.due_at,
            p.deliveries, p.session, p.consumer, p.reported, p.unreported), true
        FROM segment_pending p
        WHERE p.cursor_id = state.cursor_id AND p.first_offset < upper(part) AND p.end_offset > lower(part)
          AND p.first_offset >= coalesce((
              SELECT a.first_offset FROM segment_pending a
              WHERE a.cursor_id = state.cursor_id AND a.first_offset BETWEEN state.position AND lower(part)
              ORDER BY a.first_offset DESC LIMIT 1), lower(part))
        ORDER BY p.first_offset LIMIT max_ranges;
        GET DIAGNOSTICS returned = ROW_COUNT;
        max_ranges := max_ranges - returned;
    END LOOP;

    FOR part IN SELECT unnest(offsets * multirange(int8range(state.frontier, NULL))) LOOP
        RETURN QUERY SELECT * FROM segment_list_unreached(p_log_id, p_subscription, lower(part), upper(part), false, max_ranges);
        GET DIAGNOSTICS returned = ROW_COUNT;
        max_ranges := max_ranges - returned;
    END LOOP;
END
$$;

-- Changing an unreached job gives a row to every batch before it. If more than max_batches are before an offset, add the
-- rows of that many, and return false. The caller has locked the cursor.
CREATE FUNCTION segment_approach_offset(p_log_id bigint, state segment_position, at_offset bigint, max_batches integer)
RETURNS boolean LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off SET jit = off AS $$
DECLARE
    target bigint;
BEGIN
    SELECT b.base_offset INTO target FROM segment_batch b
    WHERE b.log_id = p_log_id AND b.base_offset >= state.frontier AND b.base_offset < at_offset
    ORDER BY b.base_offset OFFSET max_batches LIMIT 1;
    IF target IS NOT NULL THEN
        PERFORM segment_save_position(state, segment_advance_frontier(state, p_log_id, target));
    END IF;
    RETURN target IS NULL;
END
$$;

-- Let jobs wait for at least delay_seconds. Without a delay, make them due before all other jobs instead.
-- A job with an unexpired claim stays as it is. The caller has locked the cursor.
CREATE FUNCTION segment_reschedule_jobs(p_log_id bigint, before segment_position, offsets int8multirange, delay_seconds float8)
RETURNS void LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off SET jit = off AS $$
DECLARE
    state segment_position := segment_advance_frontier(before, p_log_id, upper(offsets));
    due   timestamptz := clock_timestamp() + make_interval(secs => delay_seconds);
    part  int8range;
BEGIN
    IF delay_seconds = 0 THEN
        due := least(due, (SELECT p.due_at FROM segment_list_due(state, 1) AS p)) - interval '1 microsecond';
        state.due_floor := least(state.due_floor, due);
    END IF;

    FOR part IN SELECT unnest(offsets) LOOP
        state := segment_split_pending(state, p_log_id, lower(part));
        state := segment_split_pending(state, p_log_id, upper(part));
        UPDATE segment_pending p
        SET due_at = CASE WHEN delay_seconds = 0 THEN due ELSE greatest(due, p.due_at) END, session = NULL, consumer = NULL
        WHERE p.cursor_id = state.cursor_id AND p.first_offset >= lower(part) AND p.first_offset < upper(part)
          AND segment_job_state(p) <> 'running';
    END LOOP;
    PERFORM segment_save_position(before, state);
END
$$;

-- Record what a consumer has reported about the jobs that it has just released. The caller has locked the cursor.
--
-- A worker whose handler is stuck releases the job with a delay, and ends its process within that delay. A client that
-- does not say whether a handler may_run could mean the first minute of any delay like that.
CREATE FUNCTION segment_record_failures(
    p_cursor_id bigint, firsts bigint[], ends bigint[], delay_seconds float8, p_error text, may_run boolean
) RETURNS void LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    busy_seconds float8 := CASE WHEN may_run THEN delay_seconds WHEN may_run IS NULL THEN least(delay_seconds, 60) ELSE 0 END;
BEGIN
    IF p_error IS NULL AND busy_seconds = 0 THEN
        RETURN;
    END IF;

    INSERT INTO segment_failure AS f (cursor_id, cursor_incarnation, job_offset, error, busy_until, check_at)
    SELECT DISTINCT p_cursor_id, (SELECT c.incarnation FROM segment_cursor c WHERE c.cursor_id = p_cursor_id),
           generate_series(p.first_offset, p.end_offset - 1), p_error,
           statement_timestamp() + make_interval(secs => busy_seconds), p.due_at + interval '1 minute'
    FROM unnest(firsts, ends) AS released (low, high), LATERAL (
        SELECT * FROM segment_pending
        WHERE cursor_id = p_cursor_id AND first_offset >= released.low AND first_offset < released.high OFFSET 0) AS p
    WHERE p.session IS NULL AND p.deliveries + busy_seconds > 0
    ON CONFLICT ON CONSTRAINT segment_failure_pkey DO UPDATE
    SET error = coalesce(excluded.error, f.error), busy_until = greatest(excluded.busy_until, f.busy_until), check_at = excluded.check_at;
END
$$;

-- Return the record of a job's failures, if it has one.
CREATE FUNCTION segment_find_failure(state segment_position, p_offset bigint) RETURNS SETOF segment_failure
LANGUAGE plpgsql STABLE ROWS 1
SET enable_seqscan = off SET enable_bitmapscan = off SET plan_cache_mode = force_generic_plan AS $$
BEGIN
    RETURN QUERY
    SELECT * FROM segment_failure f
    WHERE f.cursor_id = state.cursor_id AND f.cursor_incarnation = state.incarnation AND f.job_offset = p_offset;
END
$$;

-- Examine the records whose check is due, and return their number. Delete those of finished jobs, which an
-- acknowledgement leaves behind so that it stays cheap. Check the others again in an hour.
CREATE FUNCTION segment_expire_failures(max_records integer) RETURNS integer LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off SET jit = off AS $$
DECLARE
    finished tid[];
    waiting  tid[];
BEGIN
    SELECT coalesce(array_agg(f.ctid) FILTER (WHERE is_waiting IS NOT TRUE), '{}'), coalesce(array_agg(f.ctid) FILTER (WHERE is_waiting), '{}')
    INTO finished, waiting
    FROM (SELECT ctid, * FROM segment_failure WHERE check_at < statement_timestamp()
          ORDER BY check_at LIMIT max_records FOR UPDATE SKIP LOCKED) AS f
    CROSS JOIN LATERAL segment_current_position(f.cursor_id) AS state
    LEFT JOIN LATERAL (
        SELECT p.end_offset > f.job_offset AND state.incarnation = f.cursor_incarnation AS is_waiting FROM segment_pending p
        WHERE p.cursor_id = f.cursor_id AND p.first_offset BETWEEN state.position AND f.job_offset
        ORDER BY p.first_offset DESC LIMIT 1) AS nearest ON true;

    DELETE FROM segment_failure WHERE ctid = ANY (finished);
    UPDATE segment_failure SET check_at = statement_timestamp() + interval '1 hour' WHERE ctid = ANY (waiting);
    RETURN cardinality(finished) + cardinality(waiting);
END
$$;
