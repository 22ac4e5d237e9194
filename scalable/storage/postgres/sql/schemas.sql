-- The schema version of a batch whose producer stated none. See docs/design/schemas.md.

-- Return the version that was current at a time. If there was none, return the first that became current later.
CREATE FUNCTION segment_schema_at(p_incarnation bigint, p_time timestamptz) RETURNS integer
LANGUAGE plpgsql STABLE AS $$
BEGIN
    RETURN coalesce(
        (SELECT s.version FROM scalable_topicschema s
         WHERE s.topic_id = p_incarnation AND s.created_at <= p_time AND (s.deleted_at <= p_time) IS NOT TRUE
         ORDER BY s.version DESC LIMIT 1),
        (SELECT s.version FROM scalable_topicschema s
         WHERE s.topic_id = p_incarnation AND s.created_at > p_time AND (s.deleted_at <= s.created_at) IS NOT TRUE
         ORDER BY s.version LIMIT 1));
END
$$;
