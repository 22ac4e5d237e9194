"""Let classic Pulsar consumers find the recent logs of a topic."""

from django.db import migrations

# The indexes are partial so that the planner cannot prefer them for a lookup by segment id.
INDEXES = {"segment_log_created": "log_id", "segment_log_sealed": "terminated_at"}

# This changes a row only if the database's clock was once set back.
SEAL_AFTER_LAST_BATCH = """
UPDATE segment_log SET terminated_at = last.appended_at FROM segment_log l, LATERAL (
    SELECT b.appended_at FROM segment_batch b WHERE b.log_id = l.log_id ORDER BY b.base_offset DESC LIMIT 1
) AS last
WHERE segment_log.log_id = l.log_id AND l.stamped AND l.terminated_at < last.appended_at
"""


class Migration(migrations.Migration):
    dependencies = [("scalable", "0078_window_indexes")]

    operations = [
        migrations.RunSQL(SEAL_AFTER_LAST_BATCH, migrations.RunSQL.noop),
        *(
            migrations.RunSQL(
                f"CREATE INDEX {name} ON segment_log (incarnation, {column}) WHERE stamped",
                f"DROP INDEX {name}",
            )
            for name, column in INDEXES.items()
        ),
    ]
