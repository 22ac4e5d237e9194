-- Append a group of requests to any number of logs. See docs/design/storage.md#group-commit.

-- Wait for the locks of the transactions and logs that are marked as awaited, and for their topic's commit-order lock.
CREATE FUNCTION segment_await_logs(logs jsonb, transactions jsonb) RETURNS void
LANGUAGE plpgsql AS $$
BEGIN
    PERFORM transaction_use(t.transaction_id, t.owner, true)
    FROM jsonb_to_recordset(transactions) AS t (transaction_id uuid, owner text, awaited boolean) WHERE t.awaited;
    PERFORM segment_await_stamps((
        SELECT k.incarnation FROM jsonb_to_recordset(logs) AS k (incarnation bigint, awaited boolean) WHERE k.awaited LIMIT 1));
    PERFORM segment_lock(k.incarnation, k.segment_id)
    FROM jsonb_to_recordset(logs) AS k (incarnation bigint, segment_id bigint, awaited boolean) WHERE k.awaited;
END
$$;

-- Like segment_await_logs, but release the locks and return if one of the locks is not available soon.
CREATE FUNCTION segment_await_logs_briefly(logs jsonb, transactions jsonb) RETURNS void
LANGUAGE plpgsql
SET lock_timeout = '50ms' AS $$
BEGIN
    PERFORM segment_await_logs(logs, transactions);
EXCEPTION WHEN lock_not_available OR query_canceled THEN  -- A timeout between two waits appears as a cancellation.
    RETURN;
END
$$;

-- Keep a transaction open for an append, without waiting. Return NULL, or why the transaction cannot write to these logs.
CREATE FUNCTION segment_admit_transaction(p_id uuid, p_owner text, log_ids bigint[]) RETURNS text
LANGUAGE plpgsql AS $$
DECLARE
    cause    text := transaction_use(p_id, p_owner, false);
    new_logs bigint;
BEGIN
    IF cause IS NOT NULL THEN
        RETURN cause;
    END IF;

    SELECT count(*) INTO new_logs FROM unnest(log_ids) AS id
    WHERE NOT transaction_has_written(p_id, id);
    RETURN CASE WHEN new_logs = 0 THEN NULL WHEN new_logs > transaction_capacity(p_id) THEN 'too_large' END;
END
$$;

-- Wait for a topic's running appends, and make all later appends check the leases of exclusive producers.
CREATE FUNCTION segment_check_leases(p_incarnation bigint) RETURNS void
LANGUAGE plpgsql AS $$
BEGIN
    PERFORM FROM segment_log WHERE incarnation = p_incarnation AND end_offset IS NULL ORDER BY segment_id FOR NO KEY UPDATE;
    UPDATE segment_log SET checks_leases = true WHERE incarnation = p_incarnation AND end_offset IS NULL AND NOT checks_leases;
END
$$;

-- Return whether a locked log refuses a producer, because the producer's lease is not the one that covers the log.
-- p_lease_id is NULL for a shared producer, which the log accepts only while no lease covers the log.
CREATE FUNCTION segment_is_fenced(log segment_log, p_lease_id bigint) RETURNS boolean
LANGUAGE plpgsql AS $$
BEGIN
    RETURN p_lease_id IS DISTINCT FROM (
        SELECT lease.id FROM scalable_producerlease lease
        WHERE lease.topic_id = log.incarnation AND lease.hash_start <= log.hash_end AND lease.hash_end >= log.hash_start
          AND lease.epoch IS NOT NULL AND lease.expires_at > clock_timestamp() LIMIT 1);
END
$$;

-- Return the pauses that refuse a write with these roles now. PostgreSQL inlines this function.
-- Call it in a later statement than the one that locks the log. A pause commits under that lock, and is visible by then.
CREATE FUNCTION segment_write_pauses(p_incarnation bigint, p_role text, mapped_roles text[])
RETURNS TABLE (role text, paused_until timestamptz, reason text)
LANGUAGE sql STABLE AS $$
    SELECT p.role::text, p.paused_until, p.reason FROM scalable_writepause p
    WHERE p.topic_id = p_incarnation AND (p.role IN ('*', p_role) OR p.role = ANY (mapped_roles))
      AND (p.paused_until IS NULL OR p.paused_until > statement_timestamp())
$$;

CREATE FUNCTION segment_microseconds(moment timestamptz) RETURNS bigint
LANGUAGE sql STABLE AS $$ SELECT (extract(epoch FROM moment) * 1000000)::bigint $$;

-- The next two functions only give names to positions. PostgreSQL inlines them, as long as they are neither STRICT nor have a SET clause.
CREATE FUNCTION segment_batch_row(
    log_id bigint, base_offset bigint, count integer, hash_min integer, hash_max integer,
    producer_id bigint, first_sequence bigint, last_sequence bigint, end_bytes bigint, payload bytea,
    appended_at timestamptz, deliver_at_ms bigint, transaction_id uuid, origin text,
    ledger_id bigint, entry_id bigint, checksum bigint, end_entry_bytes bigint, entry_bytes integer,
    origin_start bigint, payload_id bigint, payload_bytes integer, payload_table smallint
) RETURNS segment_batch LANGUAGE sql IMMUTABLE AS $$
    SELECT ROW(
        log_id, base_offset, count, hash_min, hash_max,
        producer_id, first_sequence, last_sequence, end_bytes, payload,
        appended_at, deliver_at_ms, transaction_id, origin,
        ledger_id, entry_id, checksum, end_entry_bytes, entry_bytes,
        origin_start, payload_id, payload_bytes, payload_table)::segment_batch
$$;

CREATE FUNCTION segment_append_report(
    log_id bigint, hash_start integer, hash_end integer, end_bytes bigint, end_entry_bytes bigint,
    appended_at_us bigint, producer_id bigint, sequence bigint, checks_leases boolean
) RETURNS jsonb LANGUAGE sql STABLE AS $$
    SELECT to_jsonb(ARRAY[
        log_id, hash_start, hash_end, end_bytes, end_entry_bytes, appended_at_us, producer_id, sequence, checks_leases::integer])
$$;

-- The steps of a batch's *verdict*, which is 'new', 'duplicate' or an error of segment_append. The steps that every batch
-- takes are in LANGUAGE sql, which PostgreSQL inlines.

-- Return why segment_append has not locked a log: 'locked' or 'missing'. `log` is an item of its argument `logs`.
CREATE FUNCTION segment_explain_unlocked(log jsonb, has_waited boolean) RETURNS text
LANGUAGE plpgsql AS $$
BEGIN
    PERFORM FROM jsonb_to_record(log) AS k (incarnation bigint, segment_id bigint, awaited boolean)
    JOIN segment_log USING (incarnation, segment_id) WHERE NOT (k.awaited AND has_waited);
    RETURN CASE WHEN FOUND THEN 'locked' ELSE 'missing' END;
END
$$;

-- Return NULL, or why a locked log cannot take a batch, even as a duplicate.
CREATE FUNCTION segment_check_log(
    end_offset bigint, hash_start integer, hash_end integer, stamped boolean, next_stamp timestamptz, hash_low integer, hash_high integer
) RETURNS text LANGUAGE sql IMMUTABLE AS $$
    SELECT CASE
        WHEN end_offset IS NOT NULL THEN 'terminated'
        WHEN stamped AND next_stamp IS NULL THEN 'locked'
        WHEN hash_low < hash_start OR hash_high > hash_end THEN 'outside_range' END
$$;

-- Return whether a batch repeats the sequence ids of another transaction's batch, among the first row_count of new_rows.
CREATE FUNCTION segment_repeats_in_group(
    new_rows segment_batch[], row_count integer, own segment_sequence, p_log_id bigint, p_transaction_id uuid, p_first bigint
) RETURNS boolean LANGUAGE plpgsql IMMUTABLE AS $$
BEGIN
    RETURN EXISTS (
        SELECT FROM generate_series(1, row_count) AS i
        WHERE new_rows[i].log_id = p_log_id AND new_rows[i].producer_id = own.producer_id
          AND new_rows[i].last_sequence >= p_first AND nullif(new_rows[i].transaction_id, p_transaction_id) IS NOT NULL);
END
$$;

-- Return 'new', or why a topic refuses a batch that is no duplicate: a pause, an exclusive producer or the topic's schemas.
CREATE FUNCTION segment_admit_batch(
    log segment_log, pause jsonb, checks_leases boolean, lease_id bigint,
    schema_version integer, stated_version bigint, lacks_version boolean, may_wait boolean
) RETURNS text LANGUAGE sql AS $$
    SELECT coalesce(
        CASE WHEN pause IS NOT NULL THEN 'paused:' || pause::text END,
        CASE WHEN checks_leases AND segment_is_fenced(log, lease_id) THEN 'fenced' END,
        CASE WHEN stated_version <> coalesce(schema_version, -1) THEN segment_use_schema(log.incarnation, stated_version, may_wait) END,
        CASE WHEN lacks_version IS TRUE AND schema_version IS NOT NULL AND segment_requires_version(log.incarnation)
            THEN 'version_required' END,
        'new')
$$;

-- Store each request completely or not at all. No row is updated, because a log's next offset is derived from
-- its last batch.
--
-- `logs` is in lock order. `batches` is sorted by topic and producer, so that the producers are locked in order too,
-- and then by request.
-- scalable/storage/postgres/appends.py describes their fields. `transactions` is NULL if no request has one.
--
-- Each result has one element per batch. The first faulty batch of a request has an error: missing, terminated,
-- locked, fenced, schema_pruned, version_required, outside_range, partly_duplicate, sequence_used, or a result of
-- segment_admit_transaction or segment_check_location. The other results of that request have no meaning.
-- The error of a pause is `paused:`, followed by the fields of WritesPaused as JSON.
--
-- For each new batch, `reports` has what a node must remember to call segment_append_optimistic (`Stored` in
-- scalable/storage/postgres/optimistic.py). `stamps` are in microseconds, and 0 on a topic without commit timestamps.
-- `schema_versions` has the topic's current schema version.
CREATE FUNCTION segment_append(
    logs jsonb, transactions jsonb, batches jsonb, payloads bytea, p_wait text,
    OUT errors text[], OUT base_offsets bigint[], OUT duplicates boolean[], OUT stamps bigint[], OUT schema_versions integer[],
    OUT reports jsonb[]
) LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off SET jit = off
SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    batch           record;
    original        record;
    state           segment_sequence;
    error           text;
    verdict         text;
    last_stored     bigint;
    locked          bigint[];
    transaction_ids uuid[];
    rejections      text[];
    new_rows        segment_batch[] := '{}';
    -- What the accepted batches add: messages and bytes by log_index, and the last sequence by stream_index.
    added_messages  bigint[] := array_fill(0, ARRAY[jsonb_array_length(logs)]);
    added_bytes     bigint[] := added_messages;
    added_in_pulsar bigint[] := added_messages;
    added_sequences bigint[] := '{}';
    -- The same values before the current request. They undo the request if one of its batches is refused.
    kept_messages   bigint[];
    kept_bytes      bigint[];
    kept_in_pulsar  bigint[];
    kept_sequences  bigint[];
    kept_rows       integer;
    row_count       integer := 0;
    -- Large payloads go to this table, if there is one. payload_starts has their positions in `payloads`, by row.
    payload_table   smallint;
    payload_starts  integer[] := '{}';
    is_in_table     boolean;
    stored_at       timestamptz;
    -- The latest topic in the loop that has commit timestamps, and the topic's next timestamp. next_stamp is NULL if
    -- another transaction holds the topic's commit-order lock.
    stamped_topic   bigint;
    next_stamp      timestamptz;
    -- The topics to which this call has given timestamps, and the newest timestamp of each topic.
    stamped_topics  bigint[] := '{}';
    newest_stamps   timestamptz[] := '{}';
BEGIN
    IF p_wait = 'fully' THEN
        PERFORM segment_await_logs(logs, transactions);
    ELSIF p_wait = 'briefly' THEN
        PERFORM segment_await_logs_briefly(logs, transactions);
    END IF;

    -- Lock the logs. `locked` has NULL for a log that is missing, or that another transaction has locked.
    locked := ARRAY(
        SELECT (SELECT l.log_id FROM segment_log l WHERE l.incarnation = k.incarnation AND l.segment_id = k.segment_id
                FOR NO KEY UPDATE SKIP LOCKED)
        FROM jsonb_to_recordset(logs) AS k (incarnation bigint, segment_id bigint));

    IF transactions IS NOT NULL THEN
        SELECT array_agg(t.transaction_id), array_agg(segment_admit_transaction(
            t.transaction_id, t.owner, ARRAY(SELECT locked[i] FROM unnest(t.log_indexes) AS i)))
        INTO transaction_ids, rejections
        FROM jsonb_to_recordset(transactions) AS t (transaction_id uuid, owner text, log_indexes integer[]);
    END IF;

    -- Each LIMIT keeps its subquery an index lookup per batch.
    FOR batch IN
        SELECT r.*, l.*, known.state, known.last_stored,
               coalesce(r.hash_min, l.hash_start) AS hash_low, coalesce(r.hash_max, l.hash_end) AS hash_high,
               greatest(tail.next_offset, l.start_offset) AS next_offset, coalesce(tail.end_bytes, 0) AS end_bytes,
               coalesce(tail.end_entry_bytes, 0) AS end_entry_bytes,
               segment_check_location(l.log_id, r.location) AS location_error,
               (SELECT max(s.version) FROM scalable_topicschema s WHERE s.topic_id = l.incarnation AND s.deleted_at IS NULL) AS schema_version,
               greatest(tail.appended_at, (SELECT clock_timestamp())) AS appended_at,
               (SELECT jsonb_build_object('role', p.role, 'note', p.reason, 'until_ms', segment_microseconds(p.paused_until) / 1000)
                FROM segment_write_pauses(l.incarnation, r.role, r.mapped_roles) AS p LIMIT 1) AS pause
        FROM ROWS FROM (jsonb_to_recordset(batches) AS (
            starts_request boolean, log_index integer, stream_index integer, producer text, role text, expiry text,
            count integer, hash_min integer, hash_max integer, first_sequence bigint, last_sequence bigint,
            deliver_at_ms bigint, start integer, size integer, transaction_index integer, origin text,
            origin_start bigint, location jsonb, is_large boolean, continues boolean, lease_id bigint,
            stated_version bigint, lacks_version boolean, mapped_roles text[])) WITH ORDINALITY AS r
        LEFT JOIN LATERAL (SELECT log, log.* FROM segment_log log WHERE log.log_id = locked[r.log_index] LIMIT 1) l ON true
        LEFT JOIN LATERAL (
            SELECT b.base_offset + b.count AS next_offset, b.end_bytes, b.end_entry_bytes, b.appended_at FROM segment_batch b
            WHERE b.log_id = l.log_id ORDER BY b.base_offset DESC LIMIT 1) tail ON true
        LEFT JOIN LATERAL (
            SELECT s AS state, greatest(s.deleted_sequence, (
                SELECT b.last_sequence FROM segment_batch b WHERE b.log_id = s.log_id AND b.producer_id = s.producer_id
                ORDER BY b.last_sequence DESC LIMIT 1)) AS last_stored
            FROM segment_sequence s WHERE s.log_id = l.log_id AND s.producer_id = (
                SELECT p.producer_id FROM segment_producer p
                WHERE p.incarnation = l.incarnation AND p.name = r.producer AND p.role = r.role
                  AND segment_producer_is_current(p, r.expiry))
            LIMIT 1) known ON true
        ORDER BY r.ordinality
    LOOP
        errors[batch.ordinality] := NULL;
        base_offsets[batch.ordinality] := -1;
        duplicates[batch.ordinality] := false;
        stamps[batch.ordinality] := 0;
        schema_versions[batch.ordinality] := batch.schema_version;
        reports[batch.ordinality] := NULL;
        IF batch.starts_request THEN
            error := NULL;
            kept_messages := added_messages;
            kept_bytes := added_bytes;
            kept_in_pulsar := added_in_pulsar;
            kept_sequences := added_sequences;
            kept_rows := row_count;
        END IF;
        CONTINUE WHEN error IS NOT NULL;

        IF batch.stamped AND batch.incarnation IS DISTINCT FROM stamped_topic THEN
            stamped_topic := batch.incarnation;
            next_stamp := segment_next_stamp(stamped_topic);
        END IF;

        -- Refuse a batch that its transaction or its log cannot take.
        verdict := coalesce(
            rejections[batch.transaction_index],
            CASE WHEN batch.log_id IS NULL THEN segment_explain_unlocked(logs[batch.log_index - 1], p_wait = 'fully') END,
            segment_check_log(
                batch.end_offset, batch.hash_start, batch.hash_end, batch.stamped, next_stamp, batch.hash_low, batch.hash_high),
            batch.location_error,
            CASE WHEN batch.continues AND duplicates[batch.ordinality - 1] THEN 'duplicate' WHEN batch.producer IS NULL THEN 'new' END);

        -- Otherwise, the producer's sequence ids tell whether the batch is a duplicate.
        state := batch.state;
        IF verdict IS NULL THEN
            last_stored := batch.last_stored;
            IF last_stored IS NULL THEN
                state := segment_use_producer(batch.log, batch.producer, batch.role, batch.expiry, p_wait = 'fully');
                last_stored := segment_last_sequence(state);
            END IF;
            verdict := CASE WHEN state.producer_id IS NULL THEN 'locked' ELSE segment_classify_batch(
                state, greatest(last_stored, added_sequences[batch.stream_index]),
                batch.hash_low, batch.hash_high, batch.first_sequence, batch.last_sequence) END;

            -- A duplicate is refused if another transaction can still discard the original.
            IF verdict NOT IN ('new', 'locked') THEN
                IF segment_repeats_hidden(
                    state, transaction_ids[batch.transaction_index], batch.hash_low, batch.hash_high, batch.first_sequence, batch.last_sequence
                ) OR transactions IS NOT NULL AND batch.last_sequence > last_stored AND segment_repeats_in_group(
                    new_rows, row_count, state, batch.log_id, transaction_ids[batch.transaction_index], batch.first_sequence
                ) THEN
                    verdict := 'sequence_used';
                END IF;
            END IF;
        END IF;

        IF verdict = 'new' THEN
            verdict := segment_admit_batch(
                batch.log, batch.pause, batch.checks_leases, batch.lease_id,
                batch.schema_version, batch.stated_version, batch.lacks_version, may_wait => p_wait = 'fully');
        END IF;

        -- Collect a new batch, find the original of a duplicate, or undo the request of a refused batch.
        IF verdict = 'new' THEN
            base_offsets[batch.ordinality] := batch.next_offset + added_messages[batch.log_index];
            added_messages[batch.log_index] := added_messages[batch.log_index] + batch.count;
            added_bytes[batch.log_index] := added_bytes[batch.log_index] + batch.size;
            added_sequences[batch.stream_index] := batch.last_sequence;
            IF batch.location IS NOT NULL THEN
                added_in_pulsar[batch.log_index] := added_in_pulsar[batch.log_index] + batch.size;
            END IF;

            is_in_table := batch.is_large AND batch.location IS NULL;
            IF is_in_table THEN
                payload_table := coalesce(payload_table, segment_writable_table(0));
                is_in_table := payload_table IS NOT NULL;
            END IF;

            stored_at := batch.appended_at;
            IF batch.stamped THEN
                stored_at := greatest(stored_at, next_stamp);
                next_stamp := stored_at + interval '1 microsecond';
                stamps[batch.ordinality] := segment_microseconds(stored_at);
                IF stamped_topic <> ALL (stamped_topics) THEN
                    stamped_topics := stamped_topics || stamped_topic;
                END IF;
                newest_stamps[cardinality(stamped_topics)] := stored_at;
            END IF;

            row_count := row_count + 1;
            payload_starts[row_count] := batch.start;
            new_rows[row_count] := segment_batch_row(
                log_id => batch.log_id, base_offset => base_offsets[batch.ordinality], count => batch.count,
                hash_min => batch.hash_low, hash_max => batch.hash_high,
                producer_id => state.producer_id, first_sequence => batch.first_sequence, last_sequence => batch.last_sequence,
                appended_at => stored_at, deliver_at_ms => nullif(batch.deliver_at_ms, 0),
                transaction_id => transaction_ids[batch.transaction_index],
                origin => batch.origin, origin_start => batch.origin_start,
                end_bytes => batch.end_bytes + added_bytes[batch.log_index],
                end_entry_bytes => nullif(batch.end_entry_bytes + added_in_pulsar[batch.log_index], 0),
                -- The payload is in the row, in a payload table or in Pulsar.
                payload => CASE WHEN batch.location IS NULL AND NOT is_in_table THEN substr(payloads, batch.start, batch.size) END,
                payload_table => CASE WHEN is_in_table THEN payload_table END,
                payload_id => CASE WHEN is_in_table THEN nextval('segment_payload_id') END,
                payload_bytes => CASE WHEN is_in_table THEN batch.size END,
                ledger_id => segment_location_ledger_id(batch.location), entry_id => segment_location_entry_id(batch.location),
                entry_bytes => segment_location_bytes(batch.location), checksum => segment_location_checksum(batch.location));

            reports[batch.ordinality] := segment_append_report(
                log_id => batch.log_id, hash_start => batch.hash_start, hash_end => batch.hash_end,
                end_bytes => new_rows[row_count].end_bytes, end_entry_bytes => new_rows[row_count].end_entry_bytes,
                appended_at_us => segment_microseconds(stored_at), producer_id => state.producer_id,
                sequence => greatest(batch.last_sequence, state.ancestor_sequence), checks_leases => batch.checks_leases);
        ELSIF verdict = 'duplicate' THEN
            duplicates[batch.ordinality] := true;
            SELECT b.base_offset, b.appended_at INTO original FROM segment_batch b
            WHERE b.log_id = batch.log_id AND b.producer_id = state.producer_id
              AND b.last_sequence = batch.last_sequence AND b.first_sequence = batch.first_sequence;
            IF FOUND THEN
                base_offsets[batch.ordinality] := original.base_offset;
                stamps[batch.ordinality] := CASE WHEN batch.stamped THEN segment_microseconds(original.appended_at) ELSE 0 END;
            END IF;
        ELSE
            error := verdict;
            errors[batch.ordinality] := error;
            added_messages := kept_messages;
            added_bytes := kept_bytes;
            added_in_pulsar := kept_in_pulsar;
            added_sequences := kept_sequences;
            row_count := kept_rows;
        END IF;
    END LOOP;

    -- Store what the loop has collected.
    FOR i IN 1 .. cardinality(stamped_topics) LOOP
        PERFORM segment_save_stamp(stamped_topics[i], newest_stamps[i]);
    END LOOP;

    IF payload_table IS NOT NULL THEN
        PERFORM segment_store_payloads(payload_table, new_rows[:row_count], payload_starts, payloads);
    END IF;
    -- Use subscripts, because unnest would copy every payload.
    INSERT INTO segment_batch SELECT (new_rows[i]).* FROM generate_series(1, row_count) AS i;

    IF transactions IS NOT NULL THEN
        INSERT INTO transaction_participant (transaction_id, log_id, first_offset)
        SELECT new_rows[i].transaction_id, new_rows[i].log_id, min(new_rows[i].base_offset)
        FROM generate_series(1, row_count) AS i WHERE new_rows[i].transaction_id IS NOT NULL GROUP BY 1, 2
        ON CONFLICT DO NOTHING;
    END IF;
END
$$;
