-- Producer sequences, which segment_append uses to detect duplicates.

-- Return the last sequence that a producer appended to this log, even if it was trimmed, or -1.
CREATE FUNCTION segment_last_sequence(p_log_id bigint, p_producer text) RETURNS bigint
LANGUAGE sql STABLE AS $$
    SELECT greatest(
        (SELECT last_sequence FROM segment_batch
         WHERE log_id = p_log_id AND producer = p_producer ORDER BY last_sequence DESC LIMIT 1),
        (SELECT max(last_sequence) FROM segment_sequence
         WHERE log_id = p_log_id AND producer = p_producer AND NOT inherited),
        -1)
$$;

-- Return the minimum and maximum of a producer's last sequence over a hash range. Inherited ranges are
-- disjoint, so they cover the range if their sizes add up to its size.
CREATE FUNCTION segment_sequence_bounds(
    p_log_id bigint, p_producer text, last_stored bigint, hash_low integer, hash_high integer,
    OUT lowest bigint, OUT highest bigint
) LANGUAGE sql STABLE AS $$
    SELECT
        greatest(last_stored, CASE
            WHEN sum(least(hash_end, hash_high) - greatest(hash_start, hash_low) + 1) = hash_high - hash_low + 1
            THEN min(last_sequence) ELSE -1 END),
        greatest(last_stored, max(last_sequence))
    FROM segment_sequence
    WHERE log_id = p_log_id AND producer = p_producer AND inherited
      AND hash_start <= hash_high AND hash_end >= hash_low
$$;

-- Return one producer's last sequence in this log, and the sequences inherited from the parents.
CREATE FUNCTION segment_producer_sequences(p_log_id bigint, p_producer text)
RETURNS TABLE (producer text, hash_start integer, hash_end integer, last_sequence bigint)
LANGUAGE sql STABLE AS $$
    SELECT p_producer, log.hash_start, log.hash_end, segment_last_sequence(log.log_id, p_producer)
    FROM segment_log log WHERE log.log_id = p_log_id
    UNION ALL
    SELECT m.producer, m.hash_start, m.hash_end, m.last_sequence FROM segment_sequence m
    WHERE m.log_id = p_log_id AND m.producer = p_producer AND m.inherited
$$;

-- Return the sequences of all producers. A loose index scan makes the cost proportional to the number of
-- producers instead of the number of batches.
CREATE FUNCTION segment_all_sequences(p_log_id bigint)
RETURNS TABLE (producer text, hash_start integer, hash_end integer, last_sequence bigint)
LANGUAGE sql STABLE AS $$
    WITH RECURSIVE newest AS (
        (SELECT b.producer, b.last_sequence FROM segment_batch b
         WHERE b.log_id = p_log_id AND b.producer IS NOT NULL
         ORDER BY b.producer DESC, b.last_sequence DESC LIMIT 1)
        UNION ALL
        SELECT hop.producer, hop.last_sequence FROM newest CROSS JOIN LATERAL (
            SELECT b.producer, b.last_sequence FROM segment_batch b
            WHERE b.log_id = p_log_id AND b.producer < newest.producer
            ORDER BY b.producer DESC, b.last_sequence DESC LIMIT 1
        ) hop
    )
    SELECT newest.producer, log.hash_start, log.hash_end, newest.last_sequence
    FROM newest JOIN segment_log log ON log.log_id = p_log_id
    UNION ALL
    SELECT m.producer, m.hash_start, m.hash_end, m.last_sequence FROM segment_sequence m WHERE m.log_id = p_log_id
$$;

-- Replace the sequences that a log inherited from its parents. This takes one round trip, because producers
-- are blocked until the layout change commits.
CREATE FUNCTION segment_inherit_sequences(
    p_incarnation bigint, p_segment_id bigint,
    producers text[], starts integer[], ends integer[], lasts bigint[],
    OUT error text
) LANGUAGE plpgsql AS $$
DECLARE
    log segment_log;
BEGIN
    SELECT * INTO log FROM segment_lock(p_incarnation, p_segment_id);
    IF NOT FOUND THEN
        error := 'missing';
    ELSE
        DELETE FROM segment_sequence WHERE log_id = log.log_id AND inherited;
        INSERT INTO segment_sequence (log_id, producer, inherited, hash_start, hash_end, last_sequence)
        SELECT log.log_id, m.producer, true, m.hash_start, m.hash_end, m.last_sequence
        FROM unnest(producers, starts, ends, lasts) AS m (producer, hash_start, hash_end, last_sequence);
    END IF;
END
$$;
