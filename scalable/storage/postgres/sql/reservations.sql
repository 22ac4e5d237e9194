-- Reservations: acknowledgements that wait for the end of a transaction. See docs/design/queues.md.
--
-- The table and the functions call a reservation a "hold". Nodes of the previous version use those names.

-- Return the pending ranges that overlap each part of the offsets. Any number of waiting jobs can lie between the parts.
CREATE FUNCTION segment_find_pending(p_cursor_id bigint, p_log_id bigint, offsets int8multirange)
RETURNS SETOF segment_pending LANGUAGE plpgsql STABLE
SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off SET jit = off
SET plan_cache_mode = force_generic_plan AS $$
BEGIN
    RETURN QUERY
    SELECT overlapping.* FROM unnest(offsets) AS part, LATERAL (
        SELECT * FROM segment_pending p
        WHERE p.cursor_id = p_cursor_id AND p.first_offset < upper(part) AND p.end_offset > lower(part)
          AND p.first_offset >= coalesce((
              SELECT a.first_offset FROM segment_pending a
              WHERE a.cursor_id = p_cursor_id AND a.first_offset BETWEEN segment_batch_at(p_log_id, lower(part)) AND lower(part)
              ORDER BY a.first_offset DESC LIMIT 1), lower(part))
        OFFSET 0) AS overlapping;
END
$$;

-- Return whether all the offsets are unacknowledged. Trimmed offsets count as acknowledged, because a trim moves the cursor.
CREATE FUNCTION segment_is_unacknowledged(state segment_position, log segment_log, offsets int8multirange)
RETURNS boolean LANGUAGE plpgsql STABLE AS $$
BEGIN
    IF lower(offsets) >= state.frontier
       OR lower(offsets) >= state.position AND state.pending = state.frontier - state.position THEN
        RETURN true;  -- No acknowledged message follows the first offset.
    END IF;

    offsets := offsets - multirange(int8range(state.frontier, NULL)) - (
        SELECT coalesce(range_agg(int8range(p.first_offset, p.end_offset)), '{}') FROM segment_find_pending(state.cursor_id, log.log_id, offsets) AS p);
    IF isempty(offsets) THEN
        RETURN true;
    END IF;

    -- A reservation is copied to all parts of a divided key range, but a set-aside message goes to only one part.
    -- So look for the remaining offsets in the subscription's other cursors.
    RETURN offsets <@ (
        SELECT coalesce(range_agg(int8range(p.first_offset, p.end_offset)), '{}')
        FROM segment_cursor own JOIN segment_cursor part USING (log_id, subscription),
             segment_find_pending(part.cursor_id, log.log_id, offsets) AS p
        WHERE own.cursor_id = state.cursor_id AND p.key_id IS NOT NULL);
END
$$;

-- Make a transaction the claimant of a queue's pending ranges. These claims never expire, and no consumer can return them.
--
-- From delivery number suspect_from on, the claim is marked as unreported. An abort then makes the message a suspect
-- instead of counting the delivery (see "Poison messages" in docs/design/queues.md). The delivery does count if the
-- message is already a suspect and its claim has been released, because that delivery has failed by timing out.
CREATE FUNCTION transaction_take_claims(
    p_id uuid, before segment_position, p_log_id bigint, offsets int8multirange, suspect_from bigint
) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    state segment_position := before;
    held  int8range;
BEGIN
    FOR held IN SELECT unnest(offsets) LOOP
        state := segment_split_pending(state, p_log_id, lower(held));
        state := segment_split_pending(state, p_log_id, upper(held));
        UPDATE segment_pending p
        SET session = p_id::text, consumer = coalesce(p.consumer, ''), due_at = '9999-01-01',
            reported = (p.deliveries - p.unreported >= suspect_from AND (p.unreported = 0 OR p.session IS NOT NULL))
                       IS NOT TRUE,
            deliveries = greatest(p.deliveries, 1)
        WHERE p.cursor_id = state.cursor_id AND p.first_offset >= lower(held) AND p.first_offset < upper(held);
    END LOOP;

    IF state.ranges > before.ranges THEN
        state := segment_save_position(before, state);
    END IF;
END
$$;

-- Reserve messages on distinct cursors of a subscription. `requests` is an array of ReservationRequest (scalable/storage/types.py).
-- If `cause` is set, nothing has changed. The cause applies to the segment rejected_segment_id, or to the whole
-- transaction if rejected_segment_id is NULL.
CREATE FUNCTION transaction_add_holds(
    p_id uuid, p_owner text, p_incarnation bigint, p_subscription_id bigint, is_queue boolean, requests jsonb,
    max_deliveries bigint, shared boolean, max_ranges integer, max_ahead integer,
    OUT cause text, OUT rejected_segment_id bigint
) LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    request  record;
    cursor   segment_cursor;
    state    segment_position;
    hold     transaction_hold;
    existing transaction_hold;
    holds    transaction_hold[] := '{}';
    covered  int8multirange;
    capacity bigint;
    own_ends jsonb;
    low      bigint;
BEGIN
    cause := transaction_use(p_id, p_owner, true);
    IF cause IS NOT NULL THEN
        RETURN;
    END IF;

    capacity := transaction_capacity(p_id);
    own_ends := (SELECT jsonb_object_agg(h.cursor_id, upper(h.offsets)) FROM transaction_hold h WHERE h.transaction_id = p_id);

    FOR request IN
        SELECT r.*, stored.log, (SELECT c.cursor_id FROM segment_cursor c
                                 WHERE c.log_id = (stored.log).log_id AND c.subscription = r.subscription
                                   AND c.hash_start = r.hashes[1]) AS cursor_id
        FROM jsonb_to_recordset(requests) AS r (
            segment_id bigint, subscription text, hashes integer[], fence bigint, ranges int8multirange, position bigint,
            acknowledged bigint, restarts boolean, consumer text)
        LEFT JOIN LATERAL (SELECT l AS log FROM segment_log l
                           WHERE l.incarnation = p_incarnation AND l.segment_id = r.segment_id LIMIT 1) stored ON true
        ORDER BY cursor_id
    LOOP
        rejected_segment_id := request.segment_id;
        SELECT * INTO cursor FROM segment_cursor c
        WHERE c.cursor_id = request.cursor_id AND c.hash_end = request.hashes[2] FOR NO KEY UPDATE;
        state := segment_current_position(cursor.cursor_id);

        cause := CASE
            WHEN request.fence IS DISTINCT FROM (CASE WHEN is_queue THEN cursor.incarnation ELSE cursor.generation END)
                THEN 'superseded'
            WHEN is_queue AND request.ranges && segment_revoked_offsets(cursor, request.consumer) THEN 'superseded'
            WHEN upper(request.ranges) > (CASE WHEN is_queue THEN state.frontier ELSE segment_stable_offset(request.log) END)
                THEN 'undelivered'
            WHEN NOT segment_is_unacknowledged(state, request.log, request.ranges) THEN 'acknowledged' END;
        EXIT WHEN cause IS NOT NULL;

        hold := ROW(p_id, cursor.cursor_id, cursor.incarnation, p_subscription_id, request.ranges, request.position,
                    cursor.generation, request.restarts);
        capacity := capacity - 1;

        -- Check the cursor's other reservations. One waiting message can keep the cursor's position far back, and every
        -- reservation that has ended since may be a dead row. So start the scan at `low`, which still finds a reservation
        -- that overlaps the new one, the transaction's own reservation, and any that a stream's position may cover.
        low := greatest(state.position, least(
            lower(hold.offsets), (own_ends -> cursor.cursor_id::text)::bigint - 1,
            CASE WHEN NOT is_queue THEN segment_ordered_position(state) END));
        FOR existing IN
            SELECT * FROM transaction_hold h
            WHERE h.cursor_id = cursor.cursor_id AND upper(h.offsets) > low
              AND h.cursor_incarnation = cursor.incarnation
        LOOP
            IF existing.transaction_id = p_id THEN
                capacity := capacity + 1;
                IF max_ranges < (SELECT count(*) FROM unnest(existing.offsets + hold.offsets)) THEN
                    cause := 'scattered';
                END IF;
            ELSIF existing.offsets && hold.offsets THEN
                cause := 'held';
            ELSE
                -- Neither transaction's cumulative position may cover the other's messages, unless those are set aside.
                covered := existing.offsets * multirange(int8range(0, greatest(hold.position, request.acknowledged)))
                         + hold.offsets * multirange(int8range(0, existing.position));
                IF NOT isempty(covered) AND covered && segment_ordered_offsets(state) THEN
                    cause := 'held';
                END IF;
            END IF;
        END LOOP;

        IF max_deliveries IS NOT NULL THEN
            PERFORM FROM segment_find_pending(cursor.cursor_id, cursor.log_id, hold.offsets) AS p
            WHERE p.deliveries - p.unreported > max_deliveries;
            cause := CASE WHEN FOUND THEN 'dead' ELSE cause END;
        END IF;

        IF upper(hold.offsets) > greatest(state.frontier, hold.position) THEN
            -- The commit would add a pending range for each batch before the reserved offsets, so limit those batches.
            PERFORM FROM segment_batch b
            WHERE b.log_id = cursor.log_id AND b.base_offset >= greatest(state.frontier, hold.position, request.acknowledged)
              AND b.base_offset < upper(hold.offsets) ORDER BY b.base_offset OFFSET max_ahead LIMIT 1;
            cause := CASE WHEN FOUND THEN 'scattered' ELSE cause END;
        END IF;
        EXIT WHEN cause IS NOT NULL;

        IF is_queue THEN
            PERFORM transaction_take_claims(
                p_id, state, cursor.log_id, hold.offsets, CASE WHEN shared THEN max_deliveries END);
        ELSIF request.acknowledged > state.position THEN
            PERFORM segment_acknowledge(
                p_incarnation, request.segment_id, request.subscription, request.hashes, cursor.generation, NULL,
                request.acknowledged);
        END IF;
        holds := holds || hold;
    END LOOP;

    IF cause IS NULL AND capacity < 0 THEN
        cause := 'too_large';
        rejected_segment_id := NULL;
    END IF;
    IF cause IS NOT NULL THEN
        RAISE SQLSTATE 'ST001';
    END IF;

    -- An existing reservation keeps its cursor incarnation, so a void reservation stays void.
    INSERT INTO transaction_hold AS h SELECT * FROM unnest(holds)
    ON CONFLICT ON CONSTRAINT transaction_hold_pkey DO UPDATE
    SET offsets = h.offsets + excluded.offsets, position = greatest(h.position, excluded.position),
        restarts = h.restarts OR excluded.restarts;
EXCEPTION WHEN SQLSTATE 'ST001' THEN
    RETURN;  -- The exception has undone the writes for the earlier cursors.
END
$$;

-- Call transaction_add_holds for each element of `reservations`, an array of NewReservation (scalable/storage/types.py).
-- Return the results in the same order. A rejected reservation does not affect the others.
CREATE FUNCTION transaction_add_hold_group(
    p_owner text, p_incarnation bigint, p_subscription_id bigint, is_queue boolean, reservations jsonb,
    max_ranges integer, max_ahead integer
) RETURNS TABLE (cause text, rejected_segment_id bigint) LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    used_id        uuid;
    used_cursor_id bigint;
    reservation    record;
BEGIN
    -- Lock all headers and then all cursors first. Otherwise the second call would lock a header after the first call
    -- has locked a cursor, which breaks the lock order.
    FOR used_id IN SELECT DISTINCT r.transaction_id FROM jsonb_to_recordset(reservations) AS r (transaction_id uuid) ORDER BY 1 LOOP
        PERFORM transaction_use(used_id, p_owner, true);
    END LOOP;

    FOR used_cursor_id IN
        SELECT DISTINCT (SELECT c.cursor_id FROM segment_cursor c
                         WHERE c.subscription = request.subscription AND c.hash_start = request.hashes[1] AND c.log_id = (
                             SELECT l.log_id FROM segment_log l
                             WHERE l.incarnation = p_incarnation AND l.segment_id = request.segment_id))
        FROM jsonb_to_recordset(reservations) AS r (requests jsonb),
             jsonb_to_recordset(r.requests) AS request (segment_id bigint, subscription text, hashes integer[])
        ORDER BY 1
    LOOP
        PERFORM FROM segment_cursor c WHERE c.cursor_id = used_cursor_id FOR NO KEY UPDATE;
    END LOOP;

    FOR reservation IN
        SELECT * FROM jsonb_to_recordset(reservations) AS r (
            transaction_id uuid, requests jsonb, max_deliveries bigint, shared boolean)
    LOOP
        RETURN QUERY SELECT * FROM transaction_add_holds(
            reservation.transaction_id, p_owner, p_incarnation, p_subscription_id, is_queue, reservation.requests,
            reservation.max_deliveries, reservation.shared, max_ranges, max_ahead);
    END LOOP;
END
$$;

-- Lock the cursors of a transaction's reservations. Return whether the transaction can still acknowledge all reserved messages.
-- Because of this check, other writers of a cursor need not look for reservations.
CREATE FUNCTION transaction_lock_holds(p_id uuid) RETURNS boolean
LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    hold   transaction_hold;
    log    segment_log;
    intact boolean := true;
    locked bigint;
BEGIN
    LOOP
        locked := 0;
        -- Without `+ 0`, the planner could get this order by scanning the whole index transaction_hold_cursor.
        FOR hold IN SELECT * FROM transaction_hold WHERE transaction_id = p_id ORDER BY cursor_id + 0 LOOP
            SELECT * INTO log FROM segment_log l WHERE l.log_id = (
                SELECT c.log_id FROM segment_cursor c
                WHERE c.cursor_id = hold.cursor_id AND c.incarnation = hold.cursor_incarnation FOR NO KEY UPDATE);
            intact := intact AND FOUND AND segment_is_unacknowledged(segment_current_position(hold.cursor_id), log, hold.offsets);
            locked := locked + 1;
        END LOOP;

        -- While this function waited for a lock, a division may have copied a reservation to new cursors. If so, repeat.
        EXIT WHEN locked = 0;
        EXIT WHEN locked = (SELECT count(*) FROM transaction_hold WHERE transaction_id = p_id);
    END LOOP;
    RETURN intact;
END
$$;

-- Delete a transaction's reservations. A commit acknowledges the reserved messages, and an abort releases their claims.
-- The caller has locked the cursors. Return a JSON array of ResolvedReservation (see scalable/storage/types.py).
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
        SELECT h.*, ARRAY[c.hash_start, c.hash_end] AS hashes, c.log_id, c.generation > h.generation AS reassigned, stored.log
        FROM deleted h,
        LATERAL (SELECT * FROM segment_cursor WHERE cursor_id = h.cursor_id LIMIT 1) c,
        LATERAL (SELECT l AS log FROM segment_log l WHERE l.log_id = c.log_id LIMIT 1) stored
    LOOP
        before := segment_current_position(hold.cursor_id);
        after := before;
        IF p_commit THEN
            FOR held IN SELECT unnest(hold.offsets + multirange(int8range(0, hold.position))) LOOP
                IF lower(held) > after.frontier THEN
                    after := segment_advance_frontier(after, hold.log_id, lower(held));
                ELSIF after.ranges > 0 THEN
                    after := segment_remove_pending(after, hold.log_id, lower(held), upper(held), true);
                END IF;
                after.frontier := greatest(after.frontier, upper(held));
            END LOOP;
            IF after.set_aside > 0 THEN  -- A cumulative position passes set-aside messages, so remove them by offset.
                FOR held IN SELECT unnest(hold.offsets) LOOP
                    after := segment_remove_pending(after, hold.log_id, lower(held), upper(held));
                END LOOP;
            END IF;
            after := segment_save_position(before, after);
        ELSE
            UPDATE segment_pending p
            SET session = NULL, consumer = NULL, due_at = greatest(statement_timestamp(), before.due_floor)
            WHERE p.cursor_id + 0 = hold.cursor_id AND p.session = p_id::text
              AND p.first_offset + 0 >= lower(hold.offsets) AND p.first_offset + 0 < upper(hold.offsets);
            -- A seek has already redelivered the messages of a void reservation.
            CONTINUE WHEN NOT FOUND AND before.incarnation <> hold.cursor_incarnation;
            CONTINUE WHEN NOT hold.restarts AND NOT hold.reassigned;  -- The consumer redelivers by itself.
        END IF;

        resolved := resolved || jsonb_build_array(
            hold.subscription_id, (hold.log).incarnation, (hold.log).segment_id, hold.hashes,
            segment_ordered_position(after), hold.reassigned);
    END LOOP;
    RETURN to_jsonb(resolved);
END
$$;

-- Return a subscription's valid reservations in some segments. Starting at the cursors' positions avoids dead rows.
CREATE FUNCTION transaction_list_holds(p_incarnation bigint, p_subscription text, segment_ids bigint[])
RETURNS TABLE (transaction_id uuid, segment bigint, is_cumulative boolean, offsets int8multirange) LANGUAGE plpgsql STABLE
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS $$
BEGIN
    RETURN QUERY
    SELECT h.transaction_id, wanted.id, h.position > 0, h.offsets FROM unnest(segment_ids) AS wanted (id),
    LATERAL (SELECT l.log_id FROM segment_log l WHERE l.incarnation = p_incarnation AND l.segment_id = wanted.id LIMIT 1) AS log,
    LATERAL segment_log_cursors(log.log_id, p_subscription) AS c,
    LATERAL segment_current_position(c.cursor_id) AS state,
    LATERAL (SELECT * FROM transaction_hold own
             WHERE own.cursor_id = c.cursor_id AND upper(own.offsets) > state.position
               AND own.cursor_incarnation = c.incarnation OFFSET 0) AS h;
END
$$;

-- Return the key ranges of a subscription that have a reservation from an earlier generation. The new owner must wait
-- for the outcome of that transaction.
CREATE FUNCTION transaction_inherited_holds(p_subscription_id bigint)
RETURNS TABLE (segment_id bigint, hash_start integer, hash_end integer) LANGUAGE plpgsql STABLE
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    hold record;
BEGIN
    FOR hold IN
        SELECT h.cursor_id, h.cursor_incarnation, h.generation FROM transaction_hold h WHERE h.subscription_id = p_subscription_id
    LOOP
        RETURN QUERY
        SELECT (SELECT l.segment_id::bigint FROM segment_log l WHERE l.log_id = c.log_id), c.hash_start, c.hash_end
        FROM segment_cursor c
        WHERE c.cursor_id = hold.cursor_id AND c.incarnation = hold.cursor_incarnation AND c.generation > hold.generation;
    END LOOP;
END
$$;

-- Return the cursors of undivided segments, each with the `wanted` offsets that a transaction can reserve: the offsets
-- that are not acknowledged, aborted or excluded. `wanted` maps segment ids to multiranges.
CREATE FUNCTION transaction_find_holdable(p_incarnation bigint, p_subscription text, wanted jsonb)
RETURNS TABLE (segment bigint, cursor_incarnation bigint, cursor_generation bigint, offsets int8multirange)
LANGUAGE plpgsql STABLE
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    cursor segment_cursor;
    state  segment_position;
BEGIN
    FOR segment, offsets IN SELECT key::bigint, value::int8multirange FROM jsonb_each_text(wanted) LOOP
        SELECT * INTO cursor FROM segment_cursor c WHERE c.subscription = p_subscription AND c.hash_start = 0 AND c.log_id = (
            SELECT l.log_id FROM segment_log l WHERE l.incarnation = p_incarnation AND l.segment_id = segment);
        CONTINUE WHEN NOT FOUND;
        cursor_incarnation := cursor.incarnation;
        cursor_generation := cursor.generation;
        state := segment_current_position(cursor.cursor_id);
        offsets := offsets * multirange(int8range(state.position, NULL));
        IF NOT isempty(offsets) THEN
            SELECT offsets * (multirange(int8range(state.frontier, NULL))
                              + coalesce(range_agg(int8range(p.first_offset, p.end_offset)), '{}'))
                   - segment_invisible_offsets(cursor.log_id, p_subscription, lower(offsets), upper(offsets))
            INTO offsets FROM segment_find_pending(cursor.cursor_id, cursor.log_id, offsets) AS p;
        END IF;
        RETURN NEXT;
    END LOOP;
END
$$;
