"""Record what the sweep has released and found in each Pulsar topic."""

from django.db import migrations

CREATE = """
CREATE TABLE segment_pulsar_check (
    name               text PRIMARY KEY REFERENCES segment_pulsar_topic ON DELETE CASCADE,
    -- The highest floor that has passed the backup window. Pulsar may delete the entries before it.
    released_ledger_id bigint NOT NULL DEFAULT 0,
    released_entry_id  bigint NOT NULL DEFAULT 0,
    is_urgent          boolean NOT NULL DEFAULT false,  -- The topic must not wait for its turn.
    visited_at         timestamptz,
    lost_messages      bigint NOT NULL DEFAULT 0 CHECK (lost_messages >= 0)
);
CREATE INDEX segment_pulsar_check_lost ON segment_pulsar_check (name) WHERE lost_messages > 0;
"""


class Migration(migrations.Migration):
    dependencies = [("scalable", "0086_entry_limit")]

    operations = [migrations.RunSQL(CREATE, "DROP TABLE segment_pulsar_check")]
