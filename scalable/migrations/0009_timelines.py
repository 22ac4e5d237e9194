"""Create the tables that detect a rollback of the database."""

from django.db import migrations

TIMELINES = """
-- One row per uninterrupted run of the database. The id is its start as Unix time in microseconds, because
-- a sequence would repeat values after a restore.
CREATE TABLE scalable_timeline (
    id          bigint PRIMARY KEY,
    fingerprint text NOT NULL,
    has_ends    boolean NOT NULL DEFAULT false
);

-- The counters that a topic had when the next timeline started.
CREATE TABLE scalable_timelineend (
    topic_id    bigint NOT NULL,
    timeline_id bigint NOT NULL,
    counters    jsonb NOT NULL,
    PRIMARY KEY (topic_id, timeline_id)
);
"""
DROP_TIMELINES = "DROP TABLE scalable_timelineend, scalable_timeline"


class Migration(migrations.Migration):
    dependencies = [("scalable", "0008_producers")]
    operations = [migrations.RunSQL(TIMELINES, DROP_TIMELINES)]
