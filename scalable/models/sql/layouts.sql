-- Parts of a layout, at a cost that does not depend on the number of retained segments. See docs/design/segment-dag.md.

-- Return the segments with these ids, and optionally all active ones. The condition for those matches only the index
-- segment_active_coverage, as in scalable_check_coverage.
CREATE FUNCTION scalable_find_segments(p_topic_id bigint, p_segment_ids bigint[], with_active boolean)
RETURNS SETOF scalable_segment LANGUAGE plpgsql STABLE
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS $$
BEGIN
    RETURN QUERY
    SELECT s.* FROM unnest(p_segment_ids) AS wanted
    CROSS JOIN LATERAL (SELECT * FROM scalable_segment WHERE topic_id = p_topic_id AND segment_id = wanted OFFSET 0) AS s
    UNION
    SELECT * FROM scalable_segment
    WHERE with_active AND (state || '') = 'ACTIVE'
      AND int8range(topic_id, topic_id, '[]') && int8range(p_topic_id, p_topic_id, '[]')
    ORDER BY segment_id;
END
$$;

-- Return the segments whose ids are not in `finished`. With only_readable, leave out those that overlap an earlier one,
-- which is their ancestor. The partitions of a migrated topic overlap each other, but have no parents.
CREATE FUNCTION scalable_find_unfinished(p_topic_id bigint, finished int8multirange, only_readable boolean)
RETURNS SETOF scalable_segment LANGUAGE plpgsql STABLE
SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off SET jit = off
SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    gap     int8range;
    segment scalable_segment;
    hashes  int4range;
    blocked int4multirange := '{}';
BEGIN
    FOR gap IN SELECT unnest('{[0,9223372036854775807)}' - finished) LOOP
        FOR segment IN
            SELECT * FROM scalable_segment
            WHERE topic_id = p_topic_id AND segment_id >= lower(gap) AND segment_id < upper(gap) ORDER BY segment_id
        LOOP
            hashes := int4range(segment.hash_start, segment.hash_end, '[]');
            IF segment.parent_ids = '{}' OR NOT blocked && hashes THEN
                RETURN NEXT segment;
            ELSIF blocked = '{[0,65536)}' THEN
                RETURN;
            END IF;
            IF only_readable THEN
                blocked := blocked + multirange(hashes);
            END IF;
        END LOOP;
    END LOOP;
END
$$;
