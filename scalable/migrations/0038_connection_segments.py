from django.contrib.postgres.fields import ArrayField
from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("scalable", "0037_identity")]
    operations = [
        migrations.AddField(
            "clientconnection", "segment_ids", ArrayField(models.BigIntegerField(), db_default=[], blank=True)
        ),
        migrations.AddField(
            "clientconnection", "reader_group", models.CharField(max_length=255, db_default="", blank=True)
        ),
    ]
