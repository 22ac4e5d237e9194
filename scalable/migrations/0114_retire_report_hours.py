from django.db import migrations

COLUMNS = ("segment_hours", "needed_hours", "saved_hours")


class Migration(migrations.Migration):
    dependencies = [("scalable", "0113_audit_by_topic")]

    # Nothing reads these columns, but version 0.6 writes them. Version 0.8 can drop them.
    operations = [
        migrations.RunSQL(
            f"ALTER TABLE scalable_topicreport ALTER {column} SET DEFAULT 0",
            reverse_sql=f"ALTER TABLE scalable_topicreport ALTER {column} DROP DEFAULT",
            state_operations=[migrations.RemoveField("topicreport", column)],
        )
        for column in COLUMNS
    ]
