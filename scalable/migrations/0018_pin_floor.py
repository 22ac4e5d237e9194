"""Add a lower bound for the first offsets of a log's open transactions."""

from django.db import migrations


class Migration(migrations.Migration):
    dependencies = [("scalable", "0017_transactions")]
    operations = [
        migrations.RunSQL(
            "ALTER TABLE segment_log ADD COLUMN pin_floor bigint NOT NULL DEFAULT 0",
            "ALTER TABLE segment_log DROP COLUMN pin_floor",
        )
    ]
