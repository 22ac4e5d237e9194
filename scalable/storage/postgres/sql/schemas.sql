-- The schema versions of batches. See docs/design/schemas.md.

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

-- Take a version away from a running pruning, because a batch states it. The batch's log must be locked.
-- Return NULL, or why the batch cannot be stored: schema_pruned or locked.
CREATE FUNCTION segment_use_schema(p_incarnation bigint, p_version bigint, may_wait boolean) RETURNS text
LANGUAGE plpgsql AS $$
DECLARE
    marked record;
BEGIN
    SELECT s.id, s.is_pruned INTO marked FROM scalable_topicschema s
    WHERE s.topic_id = p_incarnation AND s.version = p_version AND s.pruning_id IS NOT NULL;
    IF NOT FOUND THEN
        RETURN NULL;
    ELSIF marked.is_pruned THEN
        RETURN 'schema_pruned';
    ELSIF NOT may_wait THEN
        PERFORM FROM scalable_topicschema WHERE id = marked.id FOR NO KEY UPDATE SKIP LOCKED;
        IF NOT FOUND THEN
            RETURN 'locked';
        END IF;
    END IF;
    UPDATE scalable_topicschema SET pruning_id = NULL WHERE id = marked.id;
    RETURN NULL;
END
$$;
