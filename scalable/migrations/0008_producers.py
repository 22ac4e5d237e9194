"""Keep deduplication state per topic, so that it can expire and a split need not copy it."""

from django.db import migrations

PRODUCERS = """
-- A name gets a new id after its state expires, so its earlier batches no longer count as duplicates.
CREATE TABLE segment_producer (
    producer_id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    incarnation bigint NOT NULL,
    name        text NOT NULL,
    expiry      text NOT NULL CHECK (expiry IN ('close', 'idle', 'never')),
    used_at     timestamptz NOT NULL DEFAULT clock_timestamp(),
    CONSTRAINT segment_producer_key UNIQUE (incarnation, name)
);
CREATE INDEX segment_producer_used ON segment_producer (expiry, used_at);

-- Inherited ranges become rows of logs that no longer exist.
CREATE TEMPORARY TABLE old_sequence ON COMMIT DROP AS
SELECT l.incarnation, s.producer, -row_number() OVER () AS log_id, s.hash_start, s.hash_end, s.last_sequence
FROM segment_sequence s JOIN segment_log l USING (log_id)
UNION ALL
SELECT l.incarnation, b.producer, l.log_id, l.hash_start, l.hash_end, max(b.last_sequence)
FROM segment_batch b JOIN segment_log l USING (log_id) WHERE b.producer IS NOT NULL
GROUP BY l.log_id, b.producer;
DROP TABLE segment_sequence;

-- One row per producer and log that it wrote to. The row outlives a pruned log.
CREATE TABLE segment_sequence (
    producer_id       bigint NOT NULL REFERENCES segment_producer ON DELETE CASCADE,
    log_id            bigint NOT NULL,
    hash_start        integer NOT NULL,
    hash_end          integer NOT NULL,
    deleted_sequence  bigint NOT NULL,  -- The last sequence in the log's deleted batches, or -1.
    ancestor_sequence bigint NOT NULL,  -- No ancestor stored a higher sequence in this hash range.
    CONSTRAINT segment_sequence_pkey PRIMARY KEY (producer_id, log_id)
);
CREATE INDEX segment_sequence_log ON segment_sequence (log_id, producer_id);

-- An existing name could belong to a Spark sink, so only generated names start to expire.
INSERT INTO segment_producer (incarnation, name, expiry)
SELECT DISTINCT incarnation, producer,
       CASE WHEN producer ~ '^(producer|node)-[0-9a-f-]{12,}$' THEN 'close' ELSE 'never' END
FROM old_sequence;
INSERT INTO segment_sequence
SELECT p.producer_id, s.log_id, s.hash_start, s.hash_end, s.last_sequence,
       max(s.last_sequence) OVER (PARTITION BY p.producer_id)
FROM old_sequence s JOIN segment_producer p ON p.incarnation = s.incarnation AND p.name = s.producer;

UPDATE segment_batch b SET producer = p.producer_id
FROM segment_log l JOIN segment_producer p USING (incarnation)
WHERE b.log_id = l.log_id AND b.producer = p.name;
ALTER TABLE segment_batch ALTER producer TYPE bigint USING producer::bigint;
ALTER TABLE segment_batch RENAME producer TO producer_id;
"""
DROP_PRODUCERS = """
ALTER TABLE segment_batch RENAME producer_id TO producer;
ALTER TABLE segment_batch ALTER producer TYPE text;
UPDATE segment_batch SET producer = (SELECT name FROM segment_producer WHERE producer_id = producer::bigint);
DROP TABLE segment_sequence, segment_producer CASCADE;
CREATE TABLE segment_sequence (
    log_id        bigint NOT NULL,
    producer      text NOT NULL,
    inherited     boolean NOT NULL,
    hash_start    integer NOT NULL,
    hash_end      integer NOT NULL,
    last_sequence bigint NOT NULL,
    CONSTRAINT segment_sequence_pkey PRIMARY KEY (log_id, producer, inherited, hash_start)
);
"""


class Migration(migrations.Migration):
    dependencies = [("scalable", "0007_unreported_deliveries")]
    operations = [migrations.RunSQL(PRODUCERS, DROP_PRODUCERS)]
