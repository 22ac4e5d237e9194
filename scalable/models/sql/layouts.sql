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
