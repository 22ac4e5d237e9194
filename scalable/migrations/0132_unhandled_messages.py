from django.contrib.postgres.fields import ArrayField
from django.db import migrations, models

from scalable.db.operations import AddFieldSeparately


class Migration(migrations.Migration):
    atomic = False
    dependencies = [("scalable", "0131_drop_unused_columns")]
    operations = [
        AddFieldSeparately("topic", "has_dead_letters", models.BooleanField(db_default=False)),
        AddFieldSeparately("subscription", "start_offsets", models.JSONField(null=True)),
        AddFieldSeparately("subscription", "last_restore", models.JSONField(null=True)),
        AddFieldSeparately(
            "subscription",
            "lost_segment_ids",
            ArrayField(models.BigIntegerField(), db_default=[], blank=True),
        ),
    ]
