"""Record a subscription's last seek, so that a consumer notices one in a segment that it has finished."""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("scalable", "0079_log_windows")]

    operations = [
        migrations.AddField("subscription", "seek_id", models.PositiveBigIntegerField(db_default=0)),
    ]
