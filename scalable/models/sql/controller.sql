-- Topic leadership. See docs/design/controller.md.

-- Give a topic's lease to a live node, unless another live node holds it. Return the lease afterwards.
-- `leader_url` is null if no live node holds the lease. `new_revision` is the topic's revision, or null unless the
-- leader changed.
CREATE FUNCTION scalable_acquire_lease(
    p_topic_id bigint, p_node_id uuid, timeout interval,
    OUT leader_term bigint, OUT leader_id uuid, OUT leader_url text, OUT new_revision bigint
) LANGUAGE plpgsql
SET enable_seqscan = off AS $$
DECLARE
    is_locked boolean := false;
BEGIN
    LOOP
        SELECT l.term, n.id, n.url INTO leader_term, leader_id, leader_url
        FROM scalable_controllerlease l JOIN scalable_node n ON n.id = l.node_id
        WHERE l.topic_id = p_topic_id AND n.heartbeat_at >= clock_timestamp() - timeout;
        IF FOUND THEN
            RETURN;
        END IF;
        EXIT WHEN is_locked;
        -- Another node may take over while this call waits for the lock, so look at the lease again afterwards.
        PERFORM FROM scalable_topic WHERE id = p_topic_id FOR NO KEY UPDATE;
        IF NOT FOUND THEN
            RETURN;
        END IF;
        is_locked := true;
    END LOOP;

    -- A locked node is being deleted. Waiting for that could deadlock, because the deletion updates leases.
    SELECT id, url INTO leader_id, leader_url FROM scalable_node
    WHERE id = p_node_id AND heartbeat_at >= clock_timestamp() - timeout FOR KEY SHARE SKIP LOCKED;
    IF FOUND THEN
        INSERT INTO scalable_controllerlease AS l (topic_id, node_id, term, acquired_at)
        VALUES (p_topic_id, p_node_id, 1, clock_timestamp())
        ON CONFLICT (topic_id) DO UPDATE SET node_id = p_node_id, term = l.term + 1, acquired_at = clock_timestamp()
        RETURNING l.term INTO leader_term;
        UPDATE scalable_topic SET revision = revision + 1 WHERE id = p_topic_id RETURNING revision INTO new_revision;
    END IF;
END
$$;
