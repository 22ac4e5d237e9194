-- Take a queue's messages from a consumer that an operator disconnects.
--
-- A queue normally accepts an acknowledgement from anyone, on any connection. A new cursor incarnation would fence the
-- other consumers too. So the revoked claims are recorded, and their consumer can acknowledge those messages only
-- after claiming them again in a new session.

-- Return a consumer's claims. A claim that a transaction has reserved never expires, and is not the consumer's.
CREATE FUNCTION segment_list_consumer_claims(p_incarnation bigint, p_subscription text, p_consumer text)
RETURNS TABLE (segment_id bigint, cursor_id bigint, cursor_incarnation bigint, session text, offsets int8multirange)
LANGUAGE sql STABLE AS $$
    SELECT l.segment_id, c.cursor_id, c.incarnation, segment_session_id(p.session), range_agg(int8range(p.first_offset, p.end_offset))
    FROM segment_log l JOIN segment_cursor c USING (log_id), segment_current_position(c.cursor_id) AS state,
         segment_list_claims(c.cursor_id, state.position, state.frontier) AS p
    WHERE l.incarnation = p_incarnation AND c.subscription = p_subscription AND state.ranges > 0
      AND p.consumer = p_consumer AND p.due_at < '9999-01-01'
    GROUP BY l.segment_id, c.cursor_id, c.incarnation, segment_session_id(p.session)
$$;

-- Release and record a consumer's claims, and return their segments. The caller has locked the cursors.
CREATE FUNCTION segment_revoke_claims(p_incarnation bigint, p_subscription text, p_consumer text) RETURNS SETOF bigint
LANGUAGE plpgsql AS $$
DECLARE
    claim record;
BEGIN
    FOR claim IN SELECT * FROM segment_list_consumer_claims(p_incarnation, p_subscription, p_consumer) LOOP
        DELETE FROM segment_revoked_claim r WHERE r.cursor_id = claim.cursor_id AND (
            r.cursor_incarnation <> claim.cursor_incarnation
            OR upper(r.offsets) <= (segment_current_position(claim.cursor_id)).position);
        INSERT INTO segment_revoked_claim AS r
        VALUES (claim.cursor_id, claim.session, claim.cursor_incarnation, p_consumer, claim.offsets)
        ON CONFLICT ON CONSTRAINT segment_revoked_claim_pkey DO UPDATE SET offsets = r.offsets + excluded.offsets;

        -- As after a crash, the deliveries stay unreported, and so do not count towards max_deliveries.
        PERFORM segment_update_claims(
            p_incarnation, claim.segment_id, p_subscription, claim.session, NULL, NULL,
            due_in_seconds => 0, keep_claims => false, delivery_decrement => 0, p_reported => false);
        RETURN NEXT claim.segment_id;
    END LOOP;
END
$$;

-- Return the offsets that a consumer may not acknowledge. The caller has locked the cursor.
CREATE FUNCTION segment_revoked_offsets(cursor segment_cursor, p_consumer text) RETURNS int8multirange
LANGUAGE plpgsql STABLE SET enable_seqscan = off AS $$
DECLARE
    revoked  int8multirange;
    sessions text[];
BEGIN
    SELECT range_agg(r.offsets), array_agg(r.session) INTO revoked, sessions FROM segment_revoked_claim r
    WHERE r.cursor_id = cursor.cursor_id AND r.cursor_incarnation = cursor.incarnation AND r.consumer = p_consumer;
    IF revoked IS NULL THEN
        RETURN '{}';
    END IF;

    RETURN revoked - (
        SELECT coalesce(range_agg(int8range(p.first_offset, p.end_offset)), '{}')
        FROM segment_find_pending(cursor.cursor_id, cursor.log_id, revoked) AS p
        WHERE p.consumer = p_consumer AND segment_session_id(p.session) <> ALL (sessions));
END
$$;
