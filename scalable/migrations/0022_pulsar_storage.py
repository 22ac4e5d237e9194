"""Let a batch keep its payload in Apache Pulsar, and add the storage policy."""

from django.db import migrations, models

FORWARD = """
ALTER TABLE segment_batch
    ALTER payload DROP NOT NULL,
    ADD ledger_id bigint,
    ADD entry_id bigint,
    ADD checksum bigint,
    ADD end_entry_bytes bigint,  -- Running total of entry_bytes. NULL means 0.
    ADD entry_bytes integer,
    -- Every existing row has a payload, so there is no need to scan them.
    ADD CONSTRAINT segment_batch_payload_or_entry
        CHECK (num_nulls(ledger_id, entry_id, checksum, entry_bytes) = 4 * num_nonnulls(payload)) NOT VALID;
CREATE INDEX segment_batch_entry ON segment_batch (log_id, ledger_id, entry_id) WHERE ledger_id IS NOT NULL;

-- A row is inserted before its Pulsar topic is created, and deleted after that topic.
CREATE TABLE segment_pulsar_topic (
    name            text PRIMARY KEY,
    log_id          bigint UNIQUE REFERENCES segment_log ON DELETE SET NULL,
    is_created      boolean NOT NULL DEFAULT false,
    floor_ledger_id bigint NOT NULL DEFAULT 0,
    floor_entry_id  bigint NOT NULL DEFAULT 0,
    swept_offset    bigint NOT NULL DEFAULT 0,  -- The log's start offset when the floor was computed.
    unused_since    timestamptz,
    CONSTRAINT segment_pulsar_topic_unused CHECK (log_id IS NULL OR unused_since IS NULL)
);

-- The floors that wait for the end of the backup window.
CREATE TABLE segment_pulsar_floor (
    name        text NOT NULL REFERENCES segment_pulsar_topic ON DELETE CASCADE,
    ledger_id   bigint NOT NULL,
    entry_id    bigint NOT NULL,
    recorded_at timestamptz NOT NULL DEFAULT clock_timestamp(),
    PRIMARY KEY (name, ledger_id, entry_id)
);
"""
BACKWARD = """
DROP TABLE segment_pulsar_floor, segment_pulsar_topic;
ALTER TABLE segment_batch ALTER payload SET NOT NULL,
    DROP ledger_id, DROP entry_id, DROP checksum, DROP end_entry_bytes, DROP entry_bytes;
"""
BACKENDS = models.Q(storage_backend__in=["", "postgres", "pulsar"])


class Migration(migrations.Migration):
    dependencies = [("scalable", "0021_replication_sources")]
    operations = [
        migrations.RunSQL(FORWARD, BACKWARD),
        migrations.AddField(
            "namespace", "storage_backend", models.TextField(blank=True, db_default="", default="")
        ),
        migrations.AddField(
            "topic", "storage_backend", models.TextField(blank=True, db_default="", default="")
        ),
        migrations.AddConstraint(
            "namespace", models.CheckConstraint(condition=BACKENDS, name="namespace_storage_backend")
        ),
        migrations.AddConstraint(
            "topic", models.CheckConstraint(condition=BACKENDS, name="topic_storage_backend")
        ),
    ]
