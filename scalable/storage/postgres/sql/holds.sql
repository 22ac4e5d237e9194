-- Holds: acknowledgements that wait for the end of a transaction. See docs/design/transactions.md.

-- Lock the cursors of a transaction's holds. Return false if one of them was reset or deleted.
CREATE FUNCTION transaction_lock_holds(p_id uuid) RETURNS boolean
LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET plan_cache_mode = force_generic_plan AS $$
BEGIN
    RETURN true = ALL (ARRAY(
        SELECT h.cursor_incarnation IS NOT DISTINCT FROM (
            SELECT c.incarnation FROM segment_cursor c WHERE c.cursor_id = h.cursor_id FOR NO KEY UPDATE)
        FROM (SELECT * FROM transaction_hold WHERE transaction_id = p_id ORDER BY cursor_id OFFSET 0) h));
END
$$;

-- Delete a transaction's holds, and acknowledge their offsets if it commits. The caller has locked the cursors.
-- Return a JSON array of ResolvedHold (see scalable/storage/transactions.py).
CREATE FUNCTION transaction_resolve_holds(p_id uuid, p_commit boolean) RETURNS jsonb
LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    hold     record;
    held     int8range;
    before   segment_position;
    after    segment_position;
    resolved jsonb[] := '{}';
BEGIN
    FOR hold IN
        WITH deleted AS (DELETE FROM transaction_hold WHERE transaction_id = p_id RETURNING *)
        SELECT h.*, c.subscription, l.log_id, l.incarnation, l.segment_id FROM deleted h,
        LATERAL (SELECT * FROM segment_cursor WHERE cursor_id = h.cursor_id LIMIT 1) c,
        LATERAL (SELECT * FROM segment_log WHERE log_id = c.log_id LIMIT 1) l
        WHERE c.incarnation = h.cursor_incarnation
    LOOP
        before := segment_current_position(hold.cursor_id);
        after := before;
        IF p_commit THEN
            FOR held IN SELECT unnest(hold.offsets) LOOP
                after := segment_advance_frontier(after, hold.log_id, lower(held));
                after := segment_remove_pending(after, hold.log_id, lower(held), upper(held));
                after.frontier := greatest(after.frontier, upper(held));
            END LOOP;
            after := segment_save_position(before, after);
        END IF;
        resolved := resolved || jsonb_build_array(
            hold.subscription_id, hold.incarnation, hold.segment_id, hold.subscription, after.position);
    END LOOP;
    RETURN to_jsonb(resolved);
END
$$;
