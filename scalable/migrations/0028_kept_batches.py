"""Let a trim keep the batches that queues still need, and count the messages that a subscription skipped."""

from django.db import migrations, models

FORWARD = """
-- The size of the batches below start_offset.
ALTER TABLE segment_log ADD kept_bytes bigint NOT NULL DEFAULT 0
    CONSTRAINT segment_log_kept CHECK (kept_bytes >= 0);
-- An estimate of the number of pending ranges that were never delivered.
ALTER TABLE segment_position ADD undelivered integer NOT NULL DEFAULT 0;
-- The position from which a trim first took unacknowledged messages since the last seek or commit.
ALTER TABLE segment_position ADD missed_from bigint;
CREATE INDEX segment_batch_delayed ON segment_batch (log_id, deliver_at_ms) WHERE deliver_at_ms IS NOT NULL;

-- A trim now moves the cursors that it passes. Move those that earlier trims left behind.
DELETE FROM segment_pending p USING segment_cursor c JOIN segment_log l USING (log_id)
WHERE p.cursor_id = c.cursor_id AND p.first_offset < l.start_offset;
UPDATE segment_position s
SET missed_from = s.position, frontier = greatest(s.frontier, l.start_offset), (position, pending, ranges) = (
    SELECT coalesce(min(p.first_offset), greatest(s.frontier, l.start_offset)),
           coalesce(sum(p.end_offset - p.first_offset), 0), count(*)
    FROM segment_pending p WHERE p.cursor_id = s.cursor_id)
FROM segment_cursor c JOIN segment_log l USING (log_id)
WHERE s.cursor_id = c.cursor_id AND s.position < l.start_offset;
"""
BACKWARD = """
DROP INDEX segment_batch_delayed;
ALTER TABLE segment_position DROP undelivered, DROP missed_from;
ALTER TABLE segment_log DROP kept_bytes;
"""


class Migration(migrations.Migration):
    dependencies = [("scalable", "0027_process_restarts")]
    operations = [
        migrations.RunSQL(FORWARD, BACKWARD),
        migrations.AddField("subscription", "skipped_messages", models.PositiveBigIntegerField(db_default=0)),
    ]
