-- Append batches at the offsets that a node remembers. See docs/design/storage.md.

-- Return whether a pruning has marked a schema version.
-- This is a function of its own, because a statement pays for starting a subquery even if it never runs the subquery.
CREATE FUNCTION segment_is_marked_version(p_incarnation bigint, stated_version bigint) RETURNS boolean
LANGUAGE plpgsql STABLE AS $$
BEGIN
    RETURN EXISTS (
        SELECT FROM scalable_topicschema s WHERE s.topic_id = p_incarnation AND s.version = stated_version AND s.pruning_id IS NOT NULL);
END
$$;

-- Store all batches and return their time in microseconds, or store none and return 0.
--
-- The node has already made the checks of segment_append, against what the node remembers about each log. This function
-- only verifies that the memory is current. The function never waits for a lock, so the order of the batches does not
-- matter. scalable/storage/postgres/optimistic.py describes the fields.
--
-- `stamped_topics` maps the incarnation of each topic with commit timestamps to the highest `step_us` of its batches, or is NULL.
CREATE FUNCTION segment_append_optimistic(batches jsonb, payloads bytea, not_before_us bigint, stamped_topics jsonb)
RETURNS bigint
LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    stored_at timestamptz;
BEGIN
    -- Look for a batch whose producer or log has changed. FOR NO KEY UPDATE rechecks the log's conditions on the latest
    -- version of the row. The producer comes first, because a refusal that has locked nothing needs no commit record.
    PERFORM FROM jsonb_to_recordset(batches) AS r (
        log_id bigint, base_offset bigint, starts_log boolean, producer_id bigint, role text, expiry text, step_us integer)
    WHERE CASE
        WHEN r.producer_id IS NOT NULL AND (
            SELECT p.role = r.role AND segment_producer_is_current(p, r.expiry) FROM segment_producer p
            WHERE p.producer_id = r.producer_id) IS NOT TRUE THEN true
        WHEN r.starts_log THEN (
            SELECT l.log_id FROM segment_log l
            WHERE l.log_id = r.log_id AND l.end_offset IS NULL AND l.start_offset <= r.base_offset
              AND l.stamped = (r.step_us IS NOT NULL) AND NOT l.checks_leases
            FOR NO KEY UPDATE SKIP LOCKED) IS NULL END
    LIMIT 1;
    stored_at := clock_timestamp();
    IF FOUND OR segment_microseconds(stored_at) < not_before_us THEN
        RETURN 0;
    END IF;

    IF stamped_topics IS NOT NULL THEN
        PERFORM FROM jsonb_object_keys(stamped_topics) AS topic
        WHERE (segment_next_stamp(topic::bigint) <= stored_at) IS NOT TRUE LIMIT 1;
        IF FOUND THEN
            RETURN 0;
        END IF;
    END IF;

    -- Insert nothing if another writer has appended at a remembered offset, a schema has changed, or a role is paused.
    -- An omitted field is NULL, and `NULL AND x` evaluates x. `IS TRUE` spares each batch the checks that it does not need.
    INSERT INTO segment_batch (
        log_id, base_offset, count, hash_min, hash_max, producer_id, first_sequence, last_sequence, end_bytes,
        end_entry_bytes, deliver_at_ms, payload, appended_at)
    SELECT r.log_id, r.base_offset, r.count, r.hash_min, r.hash_max, r.producer_id, r.first_sequence, r.last_sequence,
           r.end_bytes, r.end_entry_bytes, r.deliver_at_ms, substr(payloads, r.start, r.size),
           coalesce(stored_at + r.step_us * interval '1 microsecond', stored_at)
    FROM jsonb_to_recordset(batches) AS r (
        log_id bigint, base_offset bigint, count integer, hash_min integer, hash_max integer, producer_id bigint,
        first_sequence bigint, last_sequence bigint, end_bytes bigint, end_entry_bytes bigint, deliver_at_ms bigint,
        start integer, size integer, step_us integer)
    WHERE NOT EXISTS (
        SELECT FROM jsonb_to_recordset(batches) AS k (
            log_id bigint, base_offset bigint, starts_log boolean, incarnation bigint, schema_version integer, stated_version bigint,
            lacks_version boolean, role text, mapped_roles text[])
        WHERE k.starts_log IS TRUE AND (
            (SELECT true FROM segment_batch b WHERE b.log_id = k.log_id AND b.base_offset = k.base_offset)
            OR k.schema_version IS DISTINCT FROM (
                SELECT max(s.version) FROM scalable_topicschema s WHERE s.topic_id = k.incarnation AND s.deleted_at IS NULL))
           OR (k.stated_version <> coalesce(k.schema_version, -1)) IS TRUE AND segment_is_marked_version(k.incarnation, k.stated_version)
           OR k.lacks_version IS TRUE AND segment_requires_version(k.incarnation)
           OR (SELECT true FROM segment_write_pauses(k.incarnation, k.role, k.mapped_roles) LIMIT 1));
    IF NOT FOUND THEN
        RETURN 0;
    ELSIF stamped_topics IS NOT NULL THEN
        PERFORM segment_save_stamp(key::bigint, stored_at + value::integer * interval '1 microsecond')
        FROM jsonb_each_text(stamped_topics);
    END IF;
    RETURN segment_microseconds(stored_at);
END
$$;
