-- Read the logs of a topic as one, in the order of their entry ids. See docs/design/commit-timestamps.md.
--
-- In all these functions, a p_segment_id of NULL means all segments.

-- Merge the logs from `offsets`, which maps segment ids to offsets, up to the first batch of an open transaction.
-- With a subscription, start no earlier than its cursors. If they are divided, the reader has lost the subscription.
--
-- The first rows describe the logs and have no timestamp. They give the offset at which reading starts, the final offset if
-- there is one, and the cursor's incarnation. Each further row is a batch. `unread` has the offsets to deliver. If it is
-- empty, because they are aborted or acknowledged, there is no payload.
CREATE FUNCTION segment_read_ordered(
    p_incarnation bigint, p_segment_id bigint, p_subscription text, offsets jsonb, max_messages bigint, max_bytes bigint,
    max_batches integer
) RETURNS TABLE (
    segment bigint, stamp bigint, at_offset bigint, until_offset bigint, cursor_incarnation bigint, unread int8multirange,
    batch_payload bytea, location jsonb, schema_version integer
)
LANGUAGE plpgsql STABLE
SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off SET jit = off
SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    target      record;
    head        record;
    batch       record;
    -- These have an element for each log with unread batches. `times` and `bases` describe its next batch.
    log_ids     bigint[] := '{}';
    segment_ids bigint[] := '{}';
    starts      bigint[] := '{}';
    states      segment_position[] := '{}';
    times       timestamptz[] := '{}';
    bases       bigint[] := '{}';
    i           integer := 0;
    messages    bigint := 0;
    total_bytes bigint := 0;
    has_schemas boolean := EXISTS (SELECT FROM scalable_topicschema s WHERE s.topic_id = p_incarnation);
BEGIN
    FOR target IN
        SELECT l.log_id, l.segment_id, l.start_offset, l.end_offset, (
            SELECT segment_current_position(c.cursor_id) FROM segment_cursor c
            WHERE c.log_id = l.log_id AND c.subscription = p_subscription AND c.hash_start = 0) AS state
        FROM segment_log l
        WHERE l.incarnation = p_incarnation
          AND l.segment_id BETWEEN coalesce(p_segment_id, 0) AND coalesce(p_segment_id, 9223372036854775807)
        ORDER BY l.segment_id
    LOOP
        segment := target.segment_id;
        at_offset := greatest((offsets ->> segment::text)::bigint, target.start_offset, (target.state).position);
        until_offset := target.end_offset;
        cursor_incarnation := (target.state).incarnation;
        RETURN NEXT;
        CONTINUE WHEN at_offset >= until_offset;
        SELECT b.base_offset, b.count, b.appended_at INTO head FROM segment_batch b
        WHERE b.log_id = target.log_id AND b.base_offset <= at_offset ORDER BY b.base_offset DESC LIMIT 1;
        CONTINUE WHEN (head.base_offset + head.count > at_offset) IS NOT TRUE;
        i := i + 1;
        log_ids[i] := target.log_id;
        segment_ids[i] := segment;
        starts[i] := at_offset;
        states[i] := target.state;
        times[i] := head.appended_at;
        bases[i] := head.base_offset;
    END LOOP;

    FOR scanned IN 1 .. max_batches LOOP
        -- Among equal times, this finds the lowest segment id.
        i := CASE WHEN cardinality(times) = 1 THEN 1 ELSE array_position(times, (SELECT min(t) FROM unnest(times) AS t)) END;
        EXIT WHEN times[i] IS NULL;
        SELECT b.count, b.payload, b.payload_table, b.payload_id, segment_batch_bytes(b) AS size_bytes,
               segment_location(b.log_id, b.ledger_id, b.entry_id, b.entry_bytes, b.checksum) AS location,
               segment_batch_outcome(b.log_id, b.base_offset, b.transaction_id) AS outcome,
               (SELECT n.appended_at FROM segment_batch n
                WHERE n.log_id = b.log_id AND n.base_offset = b.base_offset + b.count) AS next_time
        INTO batch FROM segment_batch b WHERE b.log_id = log_ids[i] AND b.base_offset = bases[i];
        EXIT WHEN batch.outcome = 'open';
        segment := segment_ids[i];
        stamp := segment_microseconds(times[i]);
        at_offset := bases[i];
        until_offset := at_offset + batch.count;
        unread := CASE WHEN batch.outcome = 'aborted' THEN '{}' ELSE multirange(int8range(greatest(at_offset, starts[i]), until_offset)) END;
        IF at_offset < (states[i]).frontier THEN
            SELECT unread * (multirange(int8range((states[i]).frontier, NULL))
                             + coalesce(range_agg(int8range(p.first_offset, p.end_offset)), '{}'))
            INTO unread FROM segment_pending p
            WHERE p.cursor_id = (states[i]).cursor_id AND p.first_offset >= at_offset AND p.first_offset < until_offset;
        END IF;
        batch_payload := NULL;
        location := NULL;
        IF NOT isempty(unread) THEN
            total_bytes := total_bytes + batch.size_bytes;
            EXIT WHEN messages > 0 AND total_bytes > max_bytes;
            messages := messages + batch.count;
            batch_payload := coalesce(batch.payload, segment_payload(batch.payload_table, batch.payload_id), '');
            location := batch.location;
            schema_version := CASE WHEN has_schemas THEN segment_schema_at(p_incarnation, times[i]) END;
        END IF;
        RETURN NEXT;
        EXIT WHEN messages >= max_messages;
        times[i] := batch.next_time;
        bases[i] := until_offset;
    END LOOP;
END
$$;

-- Return the offset of a log's first batch whose id is at least (p_stamp, p_segment_id, p_offset), between `low` and the
-- stable offset. A p_stamp of NULL compares only the other two.
CREATE FUNCTION segment_offset_of(log segment_log, p_stamp timestamptz, p_segment_id bigint, p_offset bigint, low bigint)
RETURNS bigint LANGUAGE plpgsql STABLE
SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off AS $$
DECLARE
    high bigint;
BEGIN
    IF p_stamp IS NOT NULL THEN
        low := segment_offset_at(log, p_stamp, low);
    END IF;
    IF log.segment_id > p_segment_id THEN
        RETURN low;
    END IF;
    -- The batches in [low, high) have exactly this timestamp. Usually there is at most one.
    high := CASE WHEN p_stamp IS NULL THEN segment_stable_offset(log)
                 WHEN (SELECT b.appended_at FROM segment_batch b
                       WHERE b.log_id = log.log_id AND b.base_offset = segment_batch_at(log.log_id, low)) > p_stamp THEN low
                 ELSE segment_offset_at(log, p_stamp + interval '1 microsecond', low) END;
    RETURN CASE WHEN log.segment_id < p_segment_id THEN high ELSE greatest(low, least(high, (
        SELECT b.base_offset FROM segment_batch b WHERE b.log_id = log.log_id AND b.base_offset >= p_offset
        ORDER BY b.base_offset LIMIT 1))) END;
END
$$;

-- Return the last batch that segment_read_ordered can deliver now, if there is one.
CREATE FUNCTION segment_last_entry(p_incarnation bigint, p_segment_id bigint)
RETURNS TABLE (stamp bigint, segment bigint, at_offset bigint)
LANGUAGE plpgsql STABLE
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS $$
DECLARE
    logs    segment_log[] := ARRAY(
        SELECT l FROM segment_log l WHERE l.incarnation = p_incarnation AND l.segment_id = coalesce(p_segment_id, l.segment_id));
    blocker record;
BEGIN
    SELECT b.appended_at, l.segment_id, b.base_offset INTO blocker FROM unnest(logs) AS l, LATERAL (
        SELECT a.appended_at, a.base_offset FROM segment_batch a
        WHERE a.log_id = l.log_id AND a.base_offset = (SELECT segment_stable_offset(l)) LIMIT 1) AS b
    ORDER BY 1, 2 LIMIT 1;
    RETURN QUERY
    SELECT segment_microseconds(b.appended_at), l.segment_id, b.base_offset FROM unnest(logs) AS l, LATERAL (
        SELECT a.appended_at, a.base_offset FROM segment_batch a
        WHERE a.log_id = l.log_id AND a.base_offset >= l.start_offset AND a.base_offset < (
            SELECT CASE WHEN blocker.appended_at IS NULL THEN segment_end_offset(l) ELSE segment_offset_of(
                l, blocker.appended_at, blocker.segment_id, blocker.base_offset, l.start_offset) END)
          AND segment_batch_outcome(a.log_id, a.base_offset, a.transaction_id) IS DISTINCT FROM 'aborted'
        ORDER BY a.base_offset DESC LIMIT 1) AS b
    ORDER BY 1 DESC, 2 DESC LIMIT 1;
END
$$;
