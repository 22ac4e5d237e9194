-- Divide and join the cursors of key ranges. See docs/design/ordered-delivery.md.
--
-- The caller has locked the subscription and the subscription's cursors.

-- Recompute the counts in a cursor's state, after pending ranges have moved from one cursor to another.
CREATE FUNCTION segment_recount_pending(before segment_position, after segment_position) RETURNS void LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off AS $$
BEGIN
    SELECT coalesce(sum(p.end_offset - p.first_offset), 0), count(*), count(p.key_id) INTO after.pending, after.ranges, after.set_aside
    FROM segment_pending p WHERE p.cursor_id = before.cursor_id AND p.first_offset >= before.position;
    PERFORM segment_save_position(before, after);
END
$$;

-- Divide a cursor into parts with these bounds. Each part inherits the cursor's state and reservations.
-- A set-aside message goes only to the part that has the message's bucket hash.
CREATE FUNCTION segment_divide_cursor(
    p_incarnation bigint, p_segment_id bigint, p_subscription text, hash_starts integer[], hash_ends integer[]
) RETURNS void LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS $$
DECLARE
    original segment_cursor;
    part     segment_cursor;
    state    segment_position;
    shared   segment_pending[];
    part_ids bigint[];
BEGIN
    -- The first part keeps the cursor's row. A writer that waits for the row's lock then finds other bounds, and is rejected.
    UPDATE segment_cursor c SET hash_end = hash_ends[1]
    WHERE c.subscription = p_subscription AND c.hash_start = hash_starts[1] AND c.log_id = (
        SELECT l.log_id FROM segment_log l WHERE l.incarnation = p_incarnation AND l.segment_id = p_segment_id)
    RETURNING * INTO STRICT original;

    state := segment_current_position(original.cursor_id);
    shared := ARRAY(
        SELECT p FROM segment_pending p
        WHERE p.cursor_id = original.cursor_id AND p.first_offset >= segment_ordered_position(state) AND p.key_id IS NULL);

    part_ids := ARRAY[original.cursor_id];
    FOR part IN
        INSERT INTO segment_cursor (log_id, subscription, generation, hash_start, hash_end)
        SELECT original.log_id, p_subscription, original.generation, * FROM unnest(hash_starts[2:], hash_ends[2:]) RETURNING *
    LOOP
        part_ids[array_position(hash_starts, part.hash_start)] := part.cursor_id;
        state.cursor_id := part.cursor_id;
        state.incarnation := part.incarnation;
        INSERT INTO segment_position SELECT state.*;
        INSERT INTO segment_pending (cursor_id, first_offset, end_offset, batch_offset, due_at, deliveries)
        SELECT part.cursor_id, p.first_offset, p.end_offset, p.batch_offset, p.due_at, 0 FROM unnest(shared) AS p;
        INSERT INTO transaction_hold
        SELECT h.transaction_id, part.cursor_id, part.incarnation, h.subscription_id, h.offsets, h.position, h.generation,
               h.restarts
        FROM transaction_hold h WHERE h.cursor_id = original.cursor_id AND h.cursor_incarnation = original.incarnation;
    END LOOP;

    IF state.set_aside > 0 THEN
        UPDATE segment_pending p SET cursor_id = part_ids[width_bucket((p.key_id & 65535)::integer, hash_starts)]
        WHERE p.cursor_id = original.cursor_id AND p.key_id & 65535 > hash_ends[1];
        PERFORM segment_recount_pending(at, at) FROM unnest(part_ids) AS id, segment_current_position(id) AS at;
    END IF;
END
$$;

-- Replace the cursors within p_hashes by one cursor. The new cursor has acknowledged everything below p_frontier, except
-- for the ranges [firsts, ends) and the set-aside messages.
-- Return false and change nothing if a transaction has reserved messages on any of the old cursors.
CREATE FUNCTION segment_join_cursors(
    p_incarnation bigint, p_segment_id bigint, p_subscription text, p_hashes integer[], p_generation bigint,
    firsts bigint[], ends bigint[], p_frontier bigint
) RETURNS boolean LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS $$
DECLARE
    target_id bigint := (SELECT l.log_id FROM segment_log l WHERE l.incarnation = p_incarnation AND l.segment_id = p_segment_id);
    part_ids  bigint[] := ARRAY(
        SELECT c.cursor_id FROM segment_cursor c
        WHERE c.log_id = target_id AND c.subscription = p_subscription AND c.hash_start BETWEEN p_hashes[1] AND p_hashes[2]);
    joined    segment_cursor;
    before    segment_position;
    after     segment_position;
BEGIN
    IF EXISTS (SELECT FROM transaction_hold h WHERE h.cursor_id = ANY (part_ids)) THEN
        RETURN false;
    END IF;

    DELETE FROM segment_cursor WHERE cursor_id = ANY (part_ids);
    DELETE FROM segment_pending WHERE cursor_id = ANY (part_ids) AND key_id IS NULL;
    DELETE FROM segment_position WHERE cursor_id = ANY (part_ids);

    INSERT INTO segment_cursor (log_id, subscription, generation, hash_start, hash_end)
    VALUES (target_id, p_subscription, p_generation, p_hashes[1], p_hashes[2]) RETURNING * INTO joined;
    INSERT INTO segment_position (cursor_id, incarnation, position, frontier)
    VALUES (joined.cursor_id, joined.incarnation, 0, 0) RETURNING * INTO before;

    after := before;
    FOR i IN 1 .. cardinality(firsts) LOOP
        after.frontier := firsts[i];
        after := segment_advance_frontier(after, target_id, ends[i]);
    END LOOP;
    after.frontier := p_frontier;

    UPDATE segment_pending SET cursor_id = joined.cursor_id WHERE cursor_id = ANY (part_ids);
    PERFORM segment_recount_pending(before, after);
    RETURN true;
END
$$;

-- A subscription's cursors must cover each hash once. A hash without a cursor would lose messages, and a hash with two
-- cursors would repeat messages.
CREATE FUNCTION segment_check_key_ranges() RETURNS trigger LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off AS $$
BEGIN
    IF (SELECT sum(c.hash_end - c.hash_start + 1) <> 65536
               OR range_agg(int4range(c.hash_start, c.hash_end, '[]')) <> '{[0,65536)}'
        FROM segment_cursor c WHERE c.log_id = NEW.log_id AND c.subscription = NEW.subscription)
    THEN
        RAISE check_violation USING MESSAGE = format('The key ranges of %s must cover each hash once.', NEW.subscription);
    END IF;
    RETURN NULL;
END
$$;

CREATE CONSTRAINT TRIGGER segment_cursor_coverage AFTER INSERT OR UPDATE OF hash_start, hash_end ON segment_cursor
DEFERRABLE INITIALLY DEFERRED FOR EACH ROW WHEN (NEW.hash_end - NEW.hash_start < 65535)
EXECUTE FUNCTION segment_check_key_ranges();

-- Return whether any of a subscription's cursors has reached the end of a terminated log. This needs no lock.
CREATE FUNCTION segment_has_finished_cursor(p_incarnation bigint, p_segment_id bigint, p_subscription text)
RETURNS boolean LANGUAGE plpgsql STABLE
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS $$
BEGIN
    RETURN EXISTS (
        SELECT FROM segment_log l,
        LATERAL (SELECT cursor_id FROM segment_cursor WHERE log_id = l.log_id AND subscription = p_subscription OFFSET 0) AS c,
        segment_current_position(c.cursor_id) AS state
        WHERE l.incarnation = p_incarnation AND l.segment_id = p_segment_id
          AND segment_pass_invisible(l.log_id, p_subscription, segment_ordered_position(state)) >= l.end_offset);
END
$$;
