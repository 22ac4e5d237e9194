"""Create the tables, constraints and indexes that have no Django model."""

from django.db import migrations

STORAGE = """
-- One row per segment. There is no foreign key to the metadata, because its check could deadlock an append
-- with a layout change.
CREATE TABLE segment_log (
    log_id        bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    incarnation   bigint NOT NULL,
    segment_id    bigint NOT NULL,
    hash_start    integer NOT NULL,
    hash_end      integer NOT NULL,
    start_offset  bigint NOT NULL DEFAULT 0,
    end_offset    bigint,  -- NULL until the log is terminated.
    created_at    timestamptz NOT NULL DEFAULT clock_timestamp(),
    terminated_at timestamptz,
    CONSTRAINT segment_log_key UNIQUE (incarnation, segment_id),
    CONSTRAINT segment_log_range CHECK (0 <= hash_start AND hash_start <= hash_end AND hash_end <= 65535),
    CONSTRAINT segment_log_terminated CHECK ((end_offset IS NULL) = (terminated_at IS NULL)),
    CONSTRAINT segment_log_offsets CHECK (0 <= start_offset AND start_offset <= coalesce(end_offset, start_offset))
);

-- One immutable row per record batch.
CREATE TABLE segment_batch (
    log_id         bigint NOT NULL,
    base_offset    bigint NOT NULL,
    count          integer NOT NULL,
    hash_min       integer NOT NULL,
    hash_max       integer NOT NULL,
    producer       text,                  -- NULL if the batch is not deduplicated.
    first_sequence bigint NOT NULL,
    last_sequence  bigint NOT NULL,
    end_bytes      bigint NOT NULL,       -- Running total of payload sizes, so a log's size needs two rows.
    payload        bytea NOT NULL,
    appended_at    timestamptz NOT NULL,  -- Never decreases within a log.
    deliver_at_ms  bigint,                -- Unix time of a delayed delivery.
    CONSTRAINT segment_batch_pkey PRIMARY KEY (log_id, base_offset)
);
-- Compression is left to the producers.
ALTER TABLE segment_batch ALTER payload SET STORAGE EXTERNAL;
CREATE INDEX segment_batch_producer ON segment_batch (log_id, producer, last_sequence) WHERE producer IS NOT NULL;

-- Deduplication state that cannot be derived from segment_batch. A row is either inherited from a parent
-- segment or saved when the producer's last batch is trimmed.
CREATE TABLE segment_sequence (
    log_id        bigint NOT NULL,
    producer      text NOT NULL,
    inherited     boolean NOT NULL,
    hash_start    integer NOT NULL,
    hash_end      integer NOT NULL,
    last_sequence bigint NOT NULL,
    CONSTRAINT segment_sequence_pkey PRIMARY KEY (log_id, producer, inherited, hash_start)
);

-- Each cursor gets its own block of incarnations, so it rejects acknowledgements meant for another cursor,
-- including a deleted one with the same name.
CREATE SEQUENCE segment_incarnation INCREMENT BY 1048576 START WITH 1048576;

-- A cursor's fencing tokens. A new owner increases `generation`. A seek or skip increments `incarnation`.
CREATE TABLE segment_cursor (
    cursor_id    bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    log_id       bigint NOT NULL,
    subscription text NOT NULL,
    incarnation  bigint NOT NULL DEFAULT nextval('segment_incarnation'),
    generation   bigint NOT NULL DEFAULT 0,
    CONSTRAINT segment_cursor_key UNIQUE (log_id, subscription)
);
ALTER SEQUENCE segment_incarnation OWNED BY segment_cursor.incarnation;

-- A cursor's state. Each change inserts a row with a higher key and deletes the old one. Updates would pile
-- up dead versions under one index key, and readers would visit them all while an old snapshot blocks vacuum.
CREATE TABLE segment_position (
    cursor_id   bigint NOT NULL,
    incarnation bigint NOT NULL,
    position    bigint NOT NULL,             -- Every earlier message is acknowledged.
    revision    bigint NOT NULL DEFAULT 0,
    frontier    bigint NOT NULL,             -- No message from here on was claimed or acknowledged.
    pending     bigint NOT NULL DEFAULT 0,   -- Number of unacknowledged messages below the frontier.
    ranges      integer NOT NULL DEFAULT 0,  -- Number of rows in segment_pending.
    due_floor   timestamptz NOT NULL DEFAULT '-infinity',  -- No pending range is due earlier.
    CONSTRAINT segment_position_pkey PRIMARY KEY (cursor_id, incarnation, position, revision),
    CONSTRAINT segment_position_frontier CHECK (position <= frontier AND pending <= frontier - position),
    CONSTRAINT segment_position_pending CHECK (
        pending >= ranges AND (pending = 0) = (ranges = 0) AND (pending = 0) = (position = frontier))
);

-- Disjoint unacknowledged ranges [first_offset, end_offset) below the frontier, each within one batch. A range
-- can be claimed from `due_at`, when its lease or delay ends. Lookups start at the cursor's position or
-- due_floor to avoid dead rows.
CREATE TABLE segment_pending (
    cursor_id    bigint NOT NULL,
    first_offset bigint NOT NULL,
    end_offset   bigint NOT NULL,
    batch_offset bigint NOT NULL,
    due_at       timestamptz NOT NULL,
    deliveries   integer NOT NULL,
    session      text,
    consumer     text,
    CONSTRAINT segment_pending_pkey PRIMARY KEY (cursor_id, first_offset),
    CONSTRAINT segment_pending_range CHECK (batch_offset <= first_offset AND first_offset < end_offset),
    CONSTRAINT segment_pending_held CHECK (deliveries >= 0 AND (session IS NULL) = (consumer IS NULL))
);
CREATE INDEX segment_pending_due ON segment_pending (cursor_id, due_at, first_offset);
"""
DROP_STORAGE = """
DROP TABLE segment_pending, segment_position, segment_cursor, segment_sequence, segment_batch, segment_log CASCADE;
"""

METADATA = """
-- The change log for namespace watches, written by a trigger.
CREATE TABLE scalable_topicchange (
    id             bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    namespace_id   bigint NOT NULL,
    name           varchar(255) NOT NULL,
    transaction_id xid8 NOT NULL DEFAULT pg_current_xact_id(),
    changed_at     timestamptz NOT NULL DEFAULT clock_timestamp()
);
CREATE INDEX topicchange_by_transaction ON scalable_topicchange (namespace_id, transaction_id);

ALTER TABLE scalable_namespace ADD CONSTRAINT namespace_has_tenant
FOREIGN KEY (tenant) REFERENCES scalable_tenant (name) DEFERRABLE INITIALLY DEFERRED;

ALTER TABLE scalable_grant ADD CONSTRAINT grant_has_tenant
FOREIGN KEY (tenant) REFERENCES scalable_tenant (name) DEFERRABLE INITIALLY DEFERRED;

-- The expressions must match the query in scalable_check_coverage.
CREATE INDEX segment_active_coverage ON scalable_segment
USING gist (int8range(topic_id, topic_id, '[]'), int8range(hash_start, hash_end, '[]'))
WHERE (state || '') = 'ACTIVE';
"""
DROP_METADATA = """
DROP INDEX segment_active_coverage;
ALTER TABLE scalable_grant DROP CONSTRAINT grant_has_tenant;
ALTER TABLE scalable_namespace DROP CONSTRAINT namespace_has_tenant;
DROP TABLE scalable_topicchange;
"""


class Migration(migrations.Migration):
    dependencies = [("scalable", "0001_models")]
    operations = [migrations.RunSQL(STORAGE, DROP_STORAGE), migrations.RunSQL(METADATA, DROP_METADATA)]
