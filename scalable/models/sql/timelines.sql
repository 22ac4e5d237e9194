-- Timelines, which detect a rollback of the database. See docs/design/timelines.md.

-- Return the values of a topic that never decrease. scalable/domain/timelines.py builds the same names.
CREATE FUNCTION scalable_topic_counters(p_topic_id bigint) RETURNS jsonb
LANGUAGE sql STABLE AS $$
    SELECT jsonb_object_agg(counter.name, counter.value) FROM scalable_topic t CROSS JOIN LATERAL (
        VALUES ('epoch', t.epoch), ('revision', t.revision), ('segments', t.next_segment_id),
               ('term', coalesce((SELECT term FROM scalable_controllerlease WHERE topic_id = t.id), 0))
        UNION ALL
        SELECT 'offset:' || l.segment_id, segment_end_offset(l) FROM segment_log l WHERE l.incarnation = t.id
        UNION ALL
        SELECT 'sealed:' || l.segment_id, (l.end_offset IS NOT NULL)::integer
        FROM segment_log l WHERE l.incarnation = t.id
        UNION ALL
        SELECT 'generation:' || s.id, s.assignment_generation FROM scalable_subscription s WHERE s.topic_id = t.id
        UNION ALL
        SELECT 'cursor:' || s.id || ':' || l.segment_id, c.incarnation
        FROM scalable_subscription s JOIN segment_log l ON l.incarnation = s.topic_id
        JOIN segment_cursor c ON c.log_id = l.log_id AND c.subscription = s.name
        WHERE s.topic_id = t.id AND s.type = 'QUEUE'
    ) AS counter (name, value)
    WHERE t.id = p_topic_id
$$;

-- Return the id of the current timeline. Start a new one if the server was restarted or the data was moved.
CREATE FUNCTION scalable_current_timeline() RETURNS bigint
LANGUAGE plpgsql AS $$
DECLARE
    kept_ends      CONSTANT integer := 50;
    kept_timelines CONSTANT integer := 10000;
    actual         text := concat_ws(
        '/', extract(epoch FROM pg_postmaster_start_time()),
        (SELECT oid FROM pg_database WHERE datname = current_database()), 'scalable_timeline'::regclass::oid);
    latest         scalable_timeline;
BEGIN
    SELECT * INTO latest FROM scalable_timeline ORDER BY id DESC LIMIT 1;
    IF latest.fingerprint = actual THEN
        RETURN latest.id;
    END IF;

    -- A transaction that began on a standby stays read-only after the promotion.
    -- pg_restore creates the indexes after it has loaded the rows.
    IF current_setting('transaction_read_only')::boolean OR to_regclass('scalable_timeline_pkey') IS NULL THEN
        RAISE cannot_connect_now USING MESSAGE = 'The database is read-only or is being restored.';
    END IF;

    LOCK TABLE scalable_timeline IN EXCLUSIVE MODE;
    SELECT * INTO latest FROM scalable_timeline ORDER BY id DESC LIMIT 1;
    IF latest.fingerprint = actual THEN
        RETURN latest.id;
    ELSIF latest.id IS NOT NULL THEN
        INSERT INTO scalable_timelineend SELECT t.id, latest.id, scalable_topic_counters(t.id) FROM scalable_topic t;
        UPDATE scalable_timeline SET has_ends = true WHERE id = latest.id;
    END IF;

    UPDATE scalable_timeline SET has_ends = false
    WHERE id IN (SELECT id FROM scalable_timeline WHERE has_ends ORDER BY id DESC OFFSET kept_ends);
    DELETE FROM scalable_timelineend WHERE timeline_id < (SELECT min(id) FROM scalable_timeline WHERE has_ends);
    DELETE FROM scalable_timeline WHERE id IN (SELECT id FROM scalable_timeline ORDER BY id DESC OFFSET kept_timelines);

    -- A restored change log has the transaction ids of another server. The nodes reload their topic lists.
    DELETE FROM scalable_topicchange;
    INSERT INTO scalable_timeline (id, fingerprint)
    VALUES (greatest(latest.id + 1, extract(epoch FROM clock_timestamp()) * 1000000), actual) RETURNING * INTO latest;
    RETURN latest.id;
END
$$;
