-- Append batches at the offsets that a node remembers. See docs/design/storage.md.

-- Store all batches and return their time in microseconds, or store none and return 0.
--
-- The node has made the checks of segment_append against what it remembers. This function only verifies that the
-- memory is current. scalable/storage/postgres/optimistic.py describes the fields. It never waits for a lock, so the
-- order of the batches does not matter.
CREATE FUNCTION segment_append_optimistic(batches jsonb, payloads bytea, not_before_us bigint) RETURNS bigint
LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    stored_at timestamptz;
BEGIN
    -- The lock rechecks its conditions on the latest version of the row. The producer comes first, because a refusal
    -- that has locked nothing needs no commit record.
    PERFORM FROM jsonb_to_recordset(batches) AS r (
        log_id bigint, base_offset bigint, starts_log boolean, producer_id bigint, role text, expiry text)
    WHERE CASE
        WHEN r.producer_id IS NOT NULL AND (
            SELECT p.role = r.role AND segment_producer_is_current(p, r.expiry) FROM segment_producer p
            WHERE p.producer_id = r.producer_id) IS NOT TRUE THEN true
        WHEN r.starts_log THEN (
            SELECT l.log_id FROM segment_log l
            WHERE l.log_id = r.log_id AND l.end_offset IS NULL AND l.start_offset <= r.base_offset
            FOR NO KEY UPDATE SKIP LOCKED) IS NULL END
    LIMIT 1;
    stored_at := clock_timestamp();
    IF FOUND OR segment_microseconds(stored_at) < not_before_us THEN
        RETURN 0;
    END IF;
    INSERT INTO segment_batch (
        log_id, base_offset, count, hash_min, hash_max, producer_id, first_sequence, last_sequence, end_bytes,
        end_entry_bytes, deliver_at_ms, payload, appended_at)
    SELECT r.log_id, r.base_offset, r.count, r.hash_min, r.hash_max, r.producer_id, r.first_sequence, r.last_sequence,
           r.end_bytes, r.end_entry_bytes, r.deliver_at_ms, substr(payloads, r.start, r.size), stored_at
    FROM jsonb_to_recordset(batches) AS r (
        log_id bigint, base_offset bigint, count integer, hash_min integer, hash_max integer, producer_id bigint,
        first_sequence bigint, last_sequence bigint, end_bytes bigint, end_entry_bytes bigint, deliver_at_ms bigint,
        start integer, size integer)
    WHERE NOT EXISTS (
        SELECT FROM jsonb_to_recordset(batches) AS k (log_id bigint, base_offset bigint, starts_log boolean)
        WHERE k.starts_log AND (SELECT true FROM segment_batch b WHERE b.log_id = k.log_id AND b.base_offset = k.base_offset));
    RETURN CASE WHEN FOUND THEN segment_microseconds(stored_at) ELSE 0 END;
END
$$;
