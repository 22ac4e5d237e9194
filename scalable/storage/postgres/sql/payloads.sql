-- Payload tables: store, read and move large payloads, and truncate the tables. See docs/design/storage.md.
--
-- The tables are not partitions of a common parent. A prepared statement on a partitioned table locks every partition,
-- so readers and a TRUNCATE would block each other.

CREATE FUNCTION segment_payload_relation(number integer) RETURNS regclass
LANGUAGE sql STABLE STRICT AS $$
    SELECT ('segment_payload_' || number::text)::regclass
$$;

-- Return the size of a batch, wherever its payload is.
CREATE FUNCTION segment_batch_bytes(b segment_batch) RETURNS integer
LANGUAGE sql IMMUTABLE AS $$
    SELECT coalesce(b.payload_bytes, b.entry_bytes, octet_length(b.payload))
$$;

-- Return the branches of a CASE that runs a statement on the payload table with a given number.
-- The next two functions are generated with such a CASE, because dynamic SQL would be planned again in each call.
CREATE FUNCTION segment_table_branches(statement text) RETURNS text
LANGUAGE sql STABLE AS $$
    SELECT string_agg(format('WHEN %s THEN %s;', number, format(statement, segment_payload_relation(number))), E'\n' ORDER BY number)
    FROM segment_payload_table
$$;

-- Store the payloads of the new batches that have a payload_id. `starts` has their positions in `payloads`.
DO $install$ BEGIN EXECUTE format($function$
CREATE FUNCTION segment_store_payloads(p_table smallint, batches segment_batch[], starts integer[], payloads bytea)
RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    CASE p_table %s END CASE;
END
$$
$function$, segment_table_branches(
    'INSERT INTO %s SELECT batches[i].payload_id, substr(payloads, starts[i], batches[i].payload_bytes)
     FROM generate_subscripts(batches, 1) AS i WHERE batches[i].payload_id IS NOT NULL'));
END $install$;

-- Return a payload. Call this with the snapshot that found the batch. PostgreSQL fetches the bytes from TOAST only
-- when the caller uses the result.
DO $install$ BEGIN EXECUTE format($function$
CREATE FUNCTION segment_payload(p_table smallint, p_id bigint) RETURNS bytea
LANGUAGE plpgsql STABLE STRICT
SET enable_seqscan = off AS $$
DECLARE
    result bytea;
BEGIN
    CASE p_table %s END CASE;
    IF NOT FOUND THEN
        RAISE data_corrupted USING MESSAGE = 'payload ' || p_id || ' is missing from payload table ' || p_table;
    END IF;
    RETURN result;
END
$$
$function$, segment_table_branches('SELECT payload INTO result FROM %s WHERE payload_id = p_id'));
END $install$;

-- Return the table that accepts the payloads of a generation. NULL means that the payloads belong in their batches' rows.
CREATE FUNCTION segment_writable_table(p_generation integer) RETURNS smallint
LANGUAGE plpgsql STABLE AS $$
DECLARE
    target segment_payload_table;
BEGIN
    SELECT * INTO target FROM segment_payload_table WHERE state = 'open' AND generation = p_generation;
    RETURN CASE WHEN pg_table_size(segment_payload_relation(target.number)) < target.max_bytes THEN target.number END;
END
$$;

CREATE FUNCTION segment_table_is_referenced(p_table integer) RETURNS boolean
LANGUAGE plpgsql STABLE
SET enable_seqscan = off SET enable_bitmapscan = off AS $$
BEGIN
    RETURN EXISTS (SELECT FROM segment_batch WHERE payload_table = p_table);
END
$$;

-- Serialize the changes of the tables' states. Appends and reads do not wait for this lock.
CREATE FUNCTION segment_lock_tables() RETURNS void
LANGUAGE plpgsql AS $$
BEGIN
    -- pg_restore creates the index after it has loaded the batches. Until then, every payload looks unused.
    IF to_regclass('segment_batch_payload') IS NULL THEN
        RAISE cannot_connect_now USING MESSAGE = 'The database is being restored.';
    END IF;
    LOCK TABLE segment_payload_table IN SHARE ROW EXCLUSIVE MODE;
END
$$;

-- Close the table p_closed, and open p_opened unless the generation still has an open table. Either number can be NULL.
-- The opened table may grow by limit_bytes and by some slack, because the sweep that closes the table can be late.
CREATE FUNCTION segment_switch_tables(p_closed integer, p_opened integer, p_generation integer, limit_bytes bigint)
RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    PERFORM segment_lock_tables();

    UPDATE segment_payload_table SET state = 'closed', closed_at = clock_timestamp() WHERE number = p_closed AND state = 'open';
    UPDATE segment_payload_table
    SET state = 'open', generation = p_generation, opened_at = clock_timestamp(), closed_at = NULL, measured_at = NULL,
        sparse_since = NULL, max_bytes = pg_table_size(segment_payload_relation(number)) + limit_bytes
                                       + 2 * pg_size_bytes(current_setting('max_wal_size'))
    WHERE number = p_opened AND state <> 'retired'
      AND NOT EXISTS (SELECT FROM segment_payload_table WHERE state = 'open' AND generation = p_generation);
END
$$;

-- Retire a closed table that no batch refers to, or truncate a retired table. Return whether this happened.
--
-- Either step requires that every snapshot sees the table's current state. VACUUM freezes the table's row only then,
-- so the caller first runs VACUUM (FREEZE) on segment_payload_table. This function never waits for the payload
-- table's lock, so no append or read queues behind the function.
CREATE FUNCTION segment_release_table(p_table integer) RETURNS boolean
LANGUAGE plpgsql AS $$
DECLARE
    relation  regclass := segment_payload_relation(p_table);
    old_state text;
BEGIN
    PERFORM segment_lock_tables();

    SELECT t.state INTO old_state FROM segment_payload_table t JOIN pg_class c ON c.oid = t.tableoid
    WHERE t.number = p_table AND t.state IN ('closed', 'retired') AND age(t.xmin) > age(c.relfrozenxid);
    IF NOT FOUND THEN
        RETURN false;
    END IF;

    -- An uncommitted writer holds a lock that conflicts with both modes.
    EXECUTE format('LOCK TABLE %s IN %s MODE NOWAIT', relation, CASE old_state WHEN 'closed' THEN 'SHARE' ELSE 'ACCESS EXCLUSIVE' END);

    IF segment_table_is_referenced(p_table) THEN
        RETURN false;
    ELSIF old_state = 'closed' THEN
        UPDATE segment_payload_table SET state = 'retired' WHERE number = p_table;
    ELSE
        EXECUTE format('TRUNCATE %s', relation);
        UPDATE segment_payload_table SET state = 'free', truncations = truncations + 1 WHERE number = p_table;
    END IF;
    RETURN true;
EXCEPTION WHEN lock_not_available THEN
    RETURN false;
END
$$;

-- Move about max_bytes of the payloads that batches still refer to out of a closed table. Return the moved bytes.
-- The payloads go to the next generation's table, or to their batches' rows if there is no such table. No payload is
-- therefore moved more than twice.
CREATE FUNCTION segment_move_payloads(p_table integer, max_bytes bigint) RETURNS bigint
LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS $$
DECLARE
    source      segment_payload_table;
    target      smallint;
    batch       record;
    batches     tid[] := '{}';
    ids         bigint[];
    total_bytes bigint := 0;
BEGIN
    SELECT * INTO source FROM segment_payload_table WHERE number = p_table AND state = 'closed';

    FOR batch IN  -- A row that a trim has locked is about to be deleted.
        SELECT ctid, payload_bytes FROM segment_batch WHERE payload_table = source.number
        ORDER BY payload_id FOR NO KEY UPDATE SKIP LOCKED
    LOOP
        batches := batches || batch.ctid;
        total_bytes := total_bytes + batch.payload_bytes;
        EXIT WHEN total_bytes >= max_bytes;
    END LOOP;

    target := segment_writable_table(source.generation + 1);
    IF target IS NULL THEN
        UPDATE segment_batch
        SET payload = segment_payload(payload_table, payload_id), payload_table = NULL, payload_id = NULL, payload_bytes = NULL
        WHERE ctid = ANY (batches);
    ELSE
        -- A table that was opened again can still have an earlier copy, so each copy gets a new id.
        ids := ARRAY(SELECT nextval('segment_payload_id') FROM unnest(batches));
        EXECUTE format(
            'INSERT INTO %s SELECT moved.id, (SELECT segment_payload(payload_table, payload_id) FROM segment_batch'
            ' WHERE ctid = moved.batch) FROM unnest($1, $2) AS moved (batch, id)', segment_payload_relation(target)
        ) USING batches, ids;
        UPDATE segment_batch b SET payload_table = target, payload_id = moved.id
        FROM unnest(batches, ids) AS moved (batch, id) WHERE b.ctid = moved.batch;
    END IF;
    RETURN total_bytes;
END
$$;

-- Delete about max_bytes of the payloads that no batch refers to, starting after after_id.
-- Return the last deleted id, or NULL if there was nothing to delete.
CREATE FUNCTION segment_purge_payloads(p_table integer, after_id bigint, max_bytes bigint) RETURNS bigint
LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS $$
DECLARE
    relation regclass := segment_payload_relation(p_table);
    unused   record;
    ids      bigint[] := '{}';
BEGIN
    FOR unused IN EXECUTE format(
        'SELECT payload_id, octet_length(payload) AS size_bytes FROM %s p WHERE payload_id > $2 AND NOT EXISTS ('
        ' SELECT FROM segment_batch b WHERE b.payload_table = $1 AND b.payload_id = p.payload_id OFFSET 0) ORDER BY 1', relation
    ) USING p_table, after_id LOOP
        ids := ids || unused.payload_id;
        max_bytes := max_bytes - unused.size_bytes;
        EXIT WHEN max_bytes <= 0;
    END LOOP;

    EXECUTE format('DELETE FROM %s WHERE payload_id = ANY ($1)', relation) USING ids;
    RETURN ids[cardinality(ids)];
END
$$;

-- Refuse an insert into a table that may be truncated, and the removal of a payload that a batch refers to.
CREATE FUNCTION segment_guard_payloads() RETURNS trigger
LANGUAGE plpgsql AS $$
DECLARE
    guarded    smallint := TG_ARGV[0];
    is_refused boolean;
BEGIN
    IF TG_OP = 'INSERT' THEN
        is_refused := EXISTS (SELECT FROM segment_payload_table WHERE number = guarded AND state IN ('free', 'retired'));
    ELSIF TG_OP = 'DELETE' THEN
        is_refused := EXISTS (SELECT FROM segment_batch WHERE payload_table = guarded AND payload_id = OLD.payload_id);
    ELSE
        is_refused := segment_table_is_referenced(guarded);
    END IF;

    IF is_refused THEN
        RAISE integrity_constraint_violation
        USING MESSAGE = format('%s on %s could leave a batch without its payload', TG_OP, TG_TABLE_NAME);
    END IF;
    RETURN NULL;
END
$$;

DO $$
DECLARE
    guarded smallint;
BEGIN
    FOR guarded IN
        SELECT number FROM segment_payload_table WHERE NOT EXISTS (
            SELECT FROM pg_trigger WHERE tgrelid = segment_payload_relation(number)::regclass AND tgname = 'guard_table')
    LOOP
        EXECUTE format(
            'CREATE TRIGGER guard_table AFTER INSERT OR TRUNCATE ON %1$s EXECUTE FUNCTION segment_guard_payloads(%2$s);'
            'CREATE TRIGGER guard_rows AFTER DELETE ON %1$s FOR EACH ROW EXECUTE FUNCTION segment_guard_payloads(%2$s)',
            segment_payload_relation(guarded), guarded);
    END LOOP;
END
$$;
