"""Record the names of deleted topics."""

from django.contrib.postgres.indexes import HashIndex
from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("scalable", "0009_timelines")]
    operations = [
        migrations.CreateModel(
            name="TopicTombstone",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("topic", models.TextField()),
            ],
            options={"indexes": [HashIndex(fields=["topic"], name="tombstone_topic")]},
        ),
    ]
