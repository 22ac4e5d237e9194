-- Triggers on the metadata tables. `manage.py migrate` installs this file (see scalable/metadata/db_schema.py).

-- Check that active segments cover a hash range and the hash on either side of that range. The exclusion constraint
-- keeps the active segments disjoint, so it is enough to add up their sizes.
--
-- The unusual WHERE clause matches only the index segment_active_coverage. With stale statistics the planner
-- could otherwise pick an index that reads all of a topic's segments for every changed row.
CREATE FUNCTION scalable_check_coverage(topic bigint, first integer, last integer) RETURNS void
LANGUAGE plpgsql SET enable_seqscan = off SET plan_cache_mode = force_custom_plan AS $$
DECLARE
    low  CONSTANT integer := greatest(first - 1, 0);
    high CONSTANT integer := least(last + 1, 65535);
BEGIN
    IF (
        SELECT sum(least(hash_end, high) - greatest(hash_start, low) + 1) FROM scalable_segment
        WHERE (state || '') = 'ACTIVE' AND int8range(topic_id, topic_id, '[]') && int8range(topic, topic, '[]')
          AND int8range(hash_start, hash_end, '[]') && int8range(low, high, '[]')
    ) IS DISTINCT FROM high - low + 1 AND EXISTS (SELECT FROM scalable_topic WHERE id = topic) THEN
        RAISE EXCEPTION 'the active segments of topic % do not cover the hash space from % to %', topic, low, high
            USING ERRCODE = 'check_violation', CONSTRAINT = 'segment_active_ranges_complete', TABLE = 'scalable_segment';
    END IF;
END
$$;

-- At commit, every hash must belong to an active segment. A gap can only appear at a row that changed.
CREATE FUNCTION scalable_check_segment_coverage() RETURNS trigger
LANGUAGE plpgsql AS $$
BEGIN
    IF TG_OP = 'DELETE' AND NOT EXISTS (SELECT FROM scalable_topic WHERE id = OLD.topic_id) THEN
        RETURN NULL;
    END IF;

    IF TG_OP <> 'INSERT' THEN
        PERFORM scalable_check_coverage(OLD.topic_id, OLD.hash_start, OLD.hash_end);
    END IF;
    IF TG_OP <> 'DELETE'
        AND (NEW.topic_id, NEW.hash_start, NEW.hash_end) IS DISTINCT FROM (OLD.topic_id, OLD.hash_start, OLD.hash_end)
    THEN
        PERFORM scalable_check_coverage(NEW.topic_id, NEW.hash_start, NEW.hash_end);
    END IF;
    RETURN NULL;
END
$$;

CREATE CONSTRAINT TRIGGER segment_active_ranges_complete
AFTER INSERT OR DELETE OR UPDATE OF topic_id, state, hash_start, hash_end ON scalable_segment
DEFERRABLE INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION scalable_check_segment_coverage();

-- A new topic must be committed together with its segments.
CREATE FUNCTION scalable_check_topic_coverage() RETURNS trigger
LANGUAGE plpgsql AS $$
BEGIN
    PERFORM scalable_check_coverage(NEW.id, 0, 65535);
    RETURN NULL;
END
$$;

CREATE CONSTRAINT TRIGGER topic_has_segments
AFTER INSERT ON scalable_topic
DEFERRABLE INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION scalable_check_topic_coverage();

-- A segment can only be deleted by pruning or with its topic. The check is deferred because Django deletes
-- the segments before the topic.
CREATE FUNCTION scalable_check_segment_deletion() RETURNS trigger
LANGUAGE plpgsql AS $$
BEGIN
    IF NOT EXISTS (SELECT FROM scalable_topic WHERE id = OLD.topic_id) THEN
        RETURN NULL;
    END IF;
    IF OLD.state = 'ACTIVE' OR NOT EXISTS (
        SELECT FROM scalable_prunedsegment WHERE topic_id = OLD.topic_id AND segment_id = OLD.segment_id
    ) THEN
        RAISE EXCEPTION 'segment % of topic % must be sealed and recorded as pruned before it is deleted',
            OLD.segment_id, OLD.topic_id
            USING ERRCODE = 'check_violation', CONSTRAINT = 'segment_deleted_only_if_pruned', TABLE = 'scalable_segment';
    END IF;
    RETURN NULL;
END
$$;

CREATE CONSTRAINT TRIGGER segment_deleted_only_if_pruned AFTER DELETE ON scalable_segment
DEFERRABLE INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION scalable_check_segment_deletion();

-- A segment id must have been allocated by its topic and is never reused.
CREATE FUNCTION scalable_check_segment_id() RETURNS trigger
LANGUAGE plpgsql AS $$
BEGIN
    IF EXISTS (
        SELECT FROM scalable_prunedsegment WHERE topic_id = NEW.topic_id AND segment_id = NEW.segment_id
    ) OR EXISTS (
        SELECT FROM scalable_topic WHERE id = NEW.topic_id AND next_segment_id <= NEW.segment_id
    ) THEN
        RAISE EXCEPTION 'segment % of topic % has an id that was pruned or never allocated',
            NEW.segment_id, NEW.topic_id
            USING ERRCODE = 'check_violation', CONSTRAINT = 'segment_id_not_reused', TABLE = 'scalable_segment';
    END IF;
    RETURN NULL;
END
$$;

CREATE CONSTRAINT TRIGGER segment_id_not_reused AFTER INSERT OR UPDATE OF topic_id, segment_id ON scalable_segment
DEFERRABLE INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION scalable_check_segment_id();

-- A topic's counters must never decrease, because clients use the counters to tell which layout is newer.
CREATE FUNCTION scalable_check_topic_counters() RETURNS trigger
LANGUAGE plpgsql AS $$
BEGIN
    IF NEW.epoch < OLD.epoch OR NEW.revision < OLD.revision OR NEW.next_segment_id < OLD.next_segment_id THEN
        RAISE EXCEPTION 'epoch, revision and next segment id of topic % cannot decrease', OLD.id
            USING ERRCODE = 'check_violation', CONSTRAINT = 'topic_counters_monotonic', TABLE = 'scalable_topic';
    END IF;
    RETURN NEW;
END
$$;

CREATE TRIGGER topic_counters_monotonic BEFORE UPDATE OF epoch, revision, next_segment_id ON scalable_topic
FOR EACH ROW EXECUTE FUNCTION scalable_check_topic_counters();

-- Refuse a new topic in a namespace that is being deleted. FOR SHARE makes a concurrent deletion wait for the new topic.
CREATE FUNCTION scalable_check_namespace_not_deleting() RETURNS trigger
LANGUAGE plpgsql AS $$
BEGIN
    IF (SELECT deleting FROM scalable_namespace WHERE id = NEW.namespace_id FOR SHARE) THEN
        RAISE EXCEPTION 'namespace % is being deleted and does not accept new topics', NEW.namespace_id
            USING ERRCODE = 'check_violation', CONSTRAINT = 'namespace_not_deleting', TABLE = 'scalable_topic';
    END IF;
    RETURN NEW;
END
$$;

CREATE TRIGGER namespace_not_deleting BEFORE INSERT OR UPDATE OF namespace_id ON scalable_topic
FOR EACH ROW EXECUTE FUNCTION scalable_check_namespace_not_deleting();

-- Feed the change log that namespace watches read.
CREATE FUNCTION scalable_log_topic_change() RETURNS trigger
LANGUAGE plpgsql AS $$
DECLARE
    topic scalable_topic := CASE WHEN TG_OP = 'DELETE' THEN OLD ELSE NEW END;
BEGIN
    INSERT INTO scalable_topicchange (namespace_id, name) VALUES (topic.namespace_id, topic.name);
    RETURN NULL;
END
$$;

CREATE TRIGGER topic_created_or_deleted
AFTER INSERT OR DELETE ON scalable_topic
FOR EACH ROW EXECUTE FUNCTION scalable_log_topic_change();

CREATE TRIGGER topic_properties_changed
AFTER UPDATE OF properties ON scalable_topic
FOR EACH ROW WHEN (OLD.properties IS DISTINCT FROM NEW.properties)
EXECUTE FUNCTION scalable_log_topic_change();

-- Schedule a new topic's first autoscaler evaluation one default interval later (PIP-483). System topics are
-- not scaled.
CREATE FUNCTION scalable_create_evaluation() RETURNS trigger
LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO scalable_evaluation (topic_id, due_at, not_before)
    SELECT NEW.id, clock_timestamp() + interval '60 seconds', clock_timestamp()
      FROM scalable_namespace WHERE id = NEW.namespace_id AND tenant <> 'system';
    RETURN NULL;
END
$$;

CREATE TRIGGER topic_evaluation
AFTER INSERT ON scalable_topic FOR EACH ROW EXECUTE FUNCTION scalable_create_evaluation();

-- Invalidate the nodes' cached access rules, even after a change made directly in SQL.
CREATE FUNCTION scalable_update_access_stamp() RETURNS trigger
LANGUAGE plpgsql AS $$
BEGIN
    UPDATE scalable_accessstamp SET stamp = gen_random_uuid();
    RETURN NULL;
END
$$;

CREATE TRIGGER access_changed AFTER INSERT OR UPDATE OR DELETE ON scalable_tenant
FOR EACH ROW EXECUTE FUNCTION scalable_update_access_stamp();

CREATE TRIGGER access_changed AFTER INSERT OR UPDATE OR DELETE ON scalable_grant
FOR EACH ROW EXECUTE FUNCTION scalable_update_access_stamp();

CREATE TRIGGER access_changed AFTER INSERT OR UPDATE OR DELETE ON scalable_temporarygrant
FOR EACH ROW EXECUTE FUNCTION scalable_update_access_stamp();

CREATE TRIGGER access_changed AFTER INSERT OR UPDATE OR DELETE ON scalable_mappedrole
FOR EACH ROW EXECUTE FUNCTION scalable_update_access_stamp();

-- Recording a token's use must not make every process reload the rules.
CREATE TRIGGER access_changed AFTER UPDATE OF revoked_at OR DELETE ON scalable_servicetoken
FOR EACH ROW EXECUTE FUNCTION scalable_update_access_stamp();

CREATE TRIGGER access_changed AFTER UPDATE OF roles ON scalable_subscription
FOR EACH ROW WHEN (NOT OLD.roles <@ NEW.roles) EXECUTE FUNCTION scalable_update_access_stamp();

-- Invalidate the nodes' cached quotas and storage backends.
CREATE FUNCTION scalable_update_quota_stamp() RETURNS trigger
LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO scalable_quotastamp (id, stamp) VALUES (1, gen_random_uuid())
    ON CONFLICT (id) DO UPDATE SET stamp = excluded.stamp;
    RETURN NULL;
END
$$;

CREATE TRIGGER quota_changed AFTER UPDATE OF quota, storage_backend ON scalable_namespace
FOR EACH ROW WHEN ((OLD.quota, OLD.storage_backend) IS DISTINCT FROM (NEW.quota, NEW.storage_backend))
EXECUTE FUNCTION scalable_update_quota_stamp();

CREATE TRIGGER quota_changed AFTER UPDATE OF quota, storage_backend ON scalable_topic
FOR EACH ROW WHEN ((OLD.quota, OLD.storage_backend) IS DISTINCT FROM (NEW.quota, NEW.storage_backend))
EXECUTE FUNCTION scalable_update_quota_stamp();

-- A token cannot change, except that it can be revoked. The revocation is permanent.
CREATE FUNCTION scalable_check_token_immutable() RETURNS trigger
LANGUAGE plpgsql AS $$
BEGIN
    IF (NEW.token_id, NEW.role, NEW.created_by, NEW.created_at, NEW.expires_at)
        IS DISTINCT FROM (OLD.token_id, OLD.role, OLD.created_by, OLD.created_at, OLD.expires_at)
        OR (OLD.revoked_at IS NOT NULL AND NEW.revoked_at IS DISTINCT FROM OLD.revoked_at)
    THEN
        RAISE EXCEPTION 'token % is immutable, except that it can be revoked once', OLD.token_id
            USING ERRCODE = 'check_violation', CONSTRAINT = 'token_immutable', TABLE = 'scalable_servicetoken';
    END IF;
    RETURN NEW;
END
$$;

CREATE TRIGGER token_immutable BEFORE UPDATE ON scalable_servicetoken
FOR EACH ROW EXECUTE FUNCTION scalable_check_token_immutable();

-- Audit events cannot be updated, and cannot be deleted for 30 days.
CREATE FUNCTION scalable_protect_audit_log() RETURNS trigger
LANGUAGE plpgsql AS $$
BEGIN
    IF TG_OP = 'DELETE' AND OLD.at < clock_timestamp() - interval '30 days' THEN
        RETURN OLD;
    END IF;
    RAISE EXCEPTION 'the audit log is append-only'
        USING ERRCODE = 'integrity_constraint_violation', CONSTRAINT = 'audit_append_only';
END
$$;

CREATE TRIGGER audit_append_only
BEFORE UPDATE OR DELETE ON scalable_auditevent
FOR EACH ROW EXECUTE FUNCTION scalable_protect_audit_log();

CREATE TRIGGER audit_no_truncate
BEFORE TRUNCATE ON scalable_auditevent
FOR EACH STATEMENT EXECUTE FUNCTION scalable_protect_audit_log();

-- The remaining triggers add deleted rows to RetiredCount, so that Prometheus counters never decrease. The
-- advisory lock prevents deadlocks between transactions that delete from several tables.
CREATE FUNCTION scalable_add_retired_counts(names text[], counts numeric[]) RETURNS void
LANGUAGE plpgsql AS $$
BEGIN
    PERFORM pg_advisory_xact_lock('scalable_retiredcount'::regclass::bigint);
    INSERT INTO scalable_retiredcount AS retired (name, count)
    SELECT deleted.name, deleted.count FROM unnest(names, counts) AS deleted(name, count) WHERE deleted.count > 0
    ON CONFLICT (name) DO UPDATE SET count = retired.count + excluded.count;
END
$$;

CREATE FUNCTION scalable_evaluation_retired() RETURNS trigger
LANGUAGE plpgsql AS $$
DECLARE
    names text[];
    counts numeric[];
BEGIN
    SELECT array_agg(totals.name), array_agg(totals.count) INTO names, counts FROM (
        SELECT 'flaps' AS name, sum(flaps) AS count FROM deleted
    ) AS totals WHERE totals.count > 0;
    IF names IS NOT NULL THEN
        PERFORM scalable_add_retired_counts(names, counts);
    END IF;
    RETURN NULL;
END
$$;

CREATE TRIGGER evaluation_retired AFTER DELETE ON scalable_evaluation
REFERENCING OLD TABLE AS deleted FOR EACH STATEMENT EXECUTE FUNCTION scalable_evaluation_retired();

CREATE FUNCTION scalable_operation_retired() RETURNS trigger
LANGUAGE plpgsql AS $$
DECLARE
    names text[];
    counts numeric[];
BEGIN
    SELECT array_agg(totals.name), array_agg(totals.count) INTO names, counts FROM (
        SELECT 'operations.' || kind || '.' || outcome AS name, count(*) AS count
        FROM deleted WHERE outcome IS NOT NULL GROUP BY kind, outcome
    ) AS totals WHERE totals.count > 0;
    IF names IS NOT NULL THEN
        PERFORM scalable_add_retired_counts(names, counts);
    END IF;
    RETURN NULL;
END
$$;

CREATE TRIGGER operation_retired AFTER DELETE ON scalable_operation
REFERENCING OLD TABLE AS deleted FOR EACH STATEMENT EXECUTE FUNCTION scalable_operation_retired();

CREATE FUNCTION scalable_topic_retired() RETURNS trigger
LANGUAGE plpgsql AS $$
DECLARE
    names text[];
    counts numeric[];
BEGIN
    SELECT array_agg(totals.name), array_agg(totals.count) INTO names, counts FROM (
        SELECT 'seals' AS name, sum(sealed_segments) AS count FROM deleted
    ) AS totals WHERE totals.count > 0;
    IF names IS NOT NULL THEN
        PERFORM scalable_add_retired_counts(names, counts);
    END IF;
    RETURN NULL;
END
$$;

CREATE TRIGGER topic_retired AFTER DELETE ON scalable_topic
REFERENCING OLD TABLE AS deleted FOR EACH STATEMENT EXECUTE FUNCTION scalable_topic_retired();

CREATE FUNCTION scalable_prunedsegment_retired() RETURNS trigger
LANGUAGE plpgsql AS $$
DECLARE
    names text[];
    counts numeric[];
BEGIN
    SELECT array_agg(totals.name), array_agg(totals.count) INTO names, counts FROM (
        SELECT 'seals' AS name, count(*) AS count FROM deleted
    ) AS totals WHERE totals.count > 0;
    IF names IS NOT NULL THEN
        PERFORM scalable_add_retired_counts(names, counts);
    END IF;
    RETURN NULL;
END
$$;

CREATE TRIGGER prunedsegment_retired AFTER DELETE ON scalable_prunedsegment
REFERENCING OLD TABLE AS deleted FOR EACH STATEMENT EXECUTE FUNCTION scalable_prunedsegment_retired();

CREATE FUNCTION scalable_subscription_retired() RETURNS trigger
LANGUAGE plpgsql AS $$
DECLARE
    names text[];
    counts numeric[];
BEGIN
    SELECT array_agg(totals.name), array_agg(totals.count) INTO names, counts FROM (
        SELECT 'assignment_changes' AS name, sum(assignment_generation) AS count FROM deleted
    ) AS totals WHERE totals.count > 0;
    IF names IS NOT NULL THEN
        PERFORM scalable_add_retired_counts(names, counts);
    END IF;
    RETURN NULL;
END
$$;

CREATE TRIGGER subscription_retired AFTER DELETE ON scalable_subscription
REFERENCING OLD TABLE AS deleted FOR EACH STATEMENT EXECUTE FUNCTION scalable_subscription_retired();

CREATE FUNCTION scalable_controllerlease_retired() RETURNS trigger
LANGUAGE plpgsql AS $$
DECLARE
    names text[];
    counts numeric[];
BEGIN
    SELECT array_agg(totals.name), array_agg(totals.count) INTO names, counts FROM (
        SELECT 'failovers' AS name, sum(greatest(term - 1, 0)) AS count FROM deleted
    ) AS totals WHERE totals.count > 0;
    IF names IS NOT NULL THEN
        PERFORM scalable_add_retired_counts(names, counts);
    END IF;
    RETURN NULL;
END
$$;

CREATE TRIGGER controllerlease_retired AFTER DELETE ON scalable_controllerlease
REFERENCING OLD TABLE AS deleted FOR EACH STATEMENT EXECUTE FUNCTION scalable_controllerlease_retired();

-- A clock that is set back must not extend a grant. Unlike a lease, a grant may end early but never late.
-- A trigger moves the ends exactly once per step, whichever version of the server has recorded the step.
CREATE FUNCTION scalable_move_grant_ends() RETURNS trigger
LANGUAGE plpgsql AS $$
BEGIN
    PERFORM FROM scalable_temporarygrant ORDER BY id FOR UPDATE;
    UPDATE scalable_temporarygrant
       SET ends_at = ends_at - make_interval(secs => extract(epoch FROM NEW.set_back_from - NEW.set_back_to));
    RETURN NULL;
END
$$;

CREATE TRIGGER clock_set_back AFTER UPDATE OF set_back_to ON scalable_clock
FOR EACH ROW WHEN (NEW.set_back_from > NEW.set_back_to) EXECUTE FUNCTION scalable_move_grant_ends();
