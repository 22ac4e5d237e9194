"""Store large payloads in tables that are truncated as a whole. Existing batches keep theirs."""

from django.db import migrations

TABLE_NUMBERS = range(32)

FORWARD = """
CREATE SEQUENCE segment_payload_id;

-- One row for each of the tables segment_payload_0, segment_payload_1 and so on.
CREATE TABLE segment_payload_table (
    number       smallint PRIMARY KEY,
    state        text NOT NULL DEFAULT 'free',
    generation   smallint NOT NULL DEFAULT 0,  -- 0 for appended payloads, and 1 for moved ones.
    max_bytes    bigint NOT NULL DEFAULT 0,    -- An open table of this size accepts no more payloads.
    opened_at    timestamptz,
    closed_at    timestamptz,
    measured_at  timestamptz,
    sparse_since timestamptz,
    moved_bytes  bigint NOT NULL DEFAULT 0,    -- These two are totals over all uses of the table.
    truncations  bigint NOT NULL DEFAULT 0,
    CONSTRAINT segment_payload_table_state CHECK (state IN ('free', 'open', 'closed', 'retired')),
    CONSTRAINT segment_payload_table_generation CHECK (generation IN (0, 1))
);
CREATE UNIQUE INDEX segment_payload_table_open ON segment_payload_table (generation) WHERE state = 'open';

ALTER TABLE segment_batch
    ADD payload_id bigint,
    ADD payload_bytes integer,
    ADD payload_table smallint,
    DROP CONSTRAINT segment_batch_payload_or_entry,
    -- Every existing row satisfies this, so there is no need to scan them.
    ADD CONSTRAINT segment_batch_one_payload CHECK (
        (num_nonnulls(payload), num_nonnulls(payload_table, payload_id, payload_bytes),
         num_nonnulls(ledger_id, entry_id, checksum, entry_bytes)) IN ((1, 0, 0), (0, 3, 0), (0, 0, 4))) NOT VALID;
CREATE INDEX segment_batch_payload ON segment_batch (payload_table, payload_id) INCLUDE (payload_bytes)
    WHERE payload_table IS NOT NULL;
"""
# A vacuum would copy every page to the WAL, and has nothing to remove.
CREATE_TABLE = """
CREATE TABLE segment_payload_{number} (payload_id bigint PRIMARY KEY, payload bytea NOT NULL)
    WITH (autovacuum_enabled = false, toast.autovacuum_enabled = false);
ALTER TABLE segment_payload_{number} ALTER payload SET STORAGE EXTERNAL;
INSERT INTO segment_payload_table (number) VALUES ({number});
"""
OPEN_FIRST_TABLE = """
UPDATE segment_payload_table
SET state = 'open', opened_at = now(), max_bytes = 2 * pg_size_bytes(current_setting('max_wal_size'))
WHERE number = 0;
"""
DROP_TABLE = """
UPDATE segment_batch b SET payload = p.payload, payload_table = NULL, payload_id = NULL, payload_bytes = NULL
FROM segment_payload_{number} p WHERE b.payload_table = {number} AND b.payload_id = p.payload_id;
DROP TABLE segment_payload_{number};
"""
BACKWARD = """
ALTER TABLE segment_batch DROP payload_id, DROP payload_bytes, DROP payload_table,
    ADD CONSTRAINT segment_batch_payload_or_entry
        CHECK (num_nulls(ledger_id, entry_id, checksum, entry_bytes) = 4 * num_nonnulls(payload)) NOT VALID;
DROP TABLE segment_payload_table;
DROP SEQUENCE segment_payload_id;
"""


def for_each_table(template: str) -> str:
    return "".join(template.format(number=number) for number in TABLE_NUMBERS)


class Migration(migrations.Migration):
    dependencies = [("scalable", "0030_idle_tasks")]
    operations = [
        migrations.RunSQL(
            FORWARD + for_each_table(CREATE_TABLE) + OPEN_FIRST_TABLE, for_each_table(DROP_TABLE) + BACKWARD
        )
    ]
