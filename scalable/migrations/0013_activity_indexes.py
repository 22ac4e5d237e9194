"""Index decisions and operations by time, for the lists across topics."""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("scalable", "0012_rollup_rates")]

    operations = [
        migrations.AddIndex("decision", models.Index(fields=["-at"], name="decision_by_time")),
        migrations.AddIndex("operation", models.Index(fields=["-created_at"], name="operation_by_time")),
    ]
