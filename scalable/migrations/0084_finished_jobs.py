"""Record that a scheduled job has finished its run, so that it does not count as stopped."""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("scalable", "0083_waiting_messages")]

    operations = [
        migrations.AddField("subscription", "job_finished", models.BooleanField(db_default=False)),
    ]
