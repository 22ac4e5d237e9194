-- The floor of a subscription's pending keys: no key has an earlier due time. See docs/design/ordered-delivery.md.
-- A pending key is a row of the model PendingKey: a key that has set-aside messages in segment_pending.
--
-- While an old snapshot is open, the indexes keep an entry for every key that has finished since. The finished keys were
-- due earlier than the unfinished keys, so a scan that starts at the floor does not visit those entries.

-- Return a subscription's floor. The current row is the last in the index, so the lookup passes no dead rows.
CREATE FUNCTION scalable_pending_floor(p_subscription_id bigint) RETURNS bigint LANGUAGE plpgsql STABLE
SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off SET plan_cache_mode = force_generic_plan AS $$
BEGIN
    RETURN coalesce((
        SELECT f.due_at_ms FROM scalable_pendingfloor f WHERE f.subscription_id = p_subscription_id
        ORDER BY f.due_at_ms DESC LIMIT 1), 0);
END
$$;

-- Return the earliest due time of a subscription's keys, or NULL if it has none. Every key is waiting or held.
CREATE FUNCTION scalable_earliest_pending(p_subscription_id bigint) RETURNS bigint LANGUAGE plpgsql STABLE
SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off SET jit = off
SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    floor_ms bigint := scalable_pending_floor(p_subscription_id);
BEGIN
    RETURN least(
        (SELECT k.due_at_ms FROM scalable_pendingkey k
         WHERE k.subscription_id = p_subscription_id AND k.due_at_ms >= floor_ms AND k.has_waiting AND k.attempt IS NULL
         ORDER BY k.due_at_ms LIMIT 1),
        (SELECT k.due_at_ms FROM scalable_pendingkey k
         WHERE k.subscription_id = p_subscription_id AND k.due_at_ms >= floor_ms AND k.has_waiting AND k.attempt IS NOT NULL
         ORDER BY k.due_at_ms LIMIT 1),
        (SELECT k.due_at_ms FROM scalable_pendingkey k
         WHERE k.subscription_id = p_subscription_id AND k.due_at_ms >= floor_ms AND k.holder IS NOT NULL
         ORDER BY k.due_at_ms LIMIT 1));
END
$$;

-- Raise the floor to the earliest due time, but not beyond now_ms. Call this last in a transaction, because writers of
-- the subscription's keys then wait for the commit.
CREATE FUNCTION scalable_raise_pending_floor(p_subscription_id bigint, now_ms bigint) RETURNS void LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    old_ms bigint;
    new_ms bigint;
BEGIN
    -- After a step of the clock, due times move without the subscription lock. The new floor would miss such a change
    -- until it commits, so give up if a writer holds this lock.
    IF NOT pg_try_advisory_xact_lock('scalable_pendingfloor'::regclass::integer, hashint8(p_subscription_id)) THEN
        RETURN;
    END IF;

    old_ms := scalable_pending_floor(p_subscription_id);
    new_ms := least(now_ms, scalable_earliest_pending(p_subscription_id));
    IF new_ms > old_ms THEN
        INSERT INTO scalable_pendingfloor VALUES (p_subscription_id, new_ms);
        DELETE FROM scalable_pendingfloor f WHERE f.subscription_id = p_subscription_id AND f.due_at_ms = old_ms;
    END IF;
END
$$;

-- Remove a floor when a key is written below it.
CREATE FUNCTION scalable_check_pending_floors() RETURNS trigger LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    earliest record;
BEGIN
    FOR earliest IN SELECT subscription_id, min(due_at_ms) AS due_at_ms FROM written GROUP BY 1 ORDER BY 1 LOOP
        PERFORM pg_advisory_xact_lock_shared('scalable_pendingfloor'::regclass::integer, hashint8(earliest.subscription_id));
        DELETE FROM scalable_pendingfloor f
        WHERE f.subscription_id = earliest.subscription_id AND f.due_at_ms > earliest.due_at_ms;
    END LOOP;
    RETURN NULL;
END
$$;
CREATE TRIGGER pending_floor_after_insert AFTER INSERT ON scalable_pendingkey
REFERENCING NEW TABLE AS written FOR EACH STATEMENT EXECUTE FUNCTION scalable_check_pending_floors();
CREATE TRIGGER pending_floor_after_update AFTER UPDATE ON scalable_pendingkey
REFERENCING NEW TABLE AS written FOR EACH STATEMENT EXECUTE FUNCTION scalable_check_pending_floors();
