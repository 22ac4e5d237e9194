from django.contrib.postgres.indexes import HashIndex
from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("scalable", "0066_daily_reports")]

    operations = [
        migrations.CreateModel(
            "KnownConsumer",
            [
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("digest", models.CharField(max_length=64)),
                ("request_id", models.BigIntegerField()),
            ],
            options={"indexes": [HashIndex(fields=["digest"], name="known_consumer_digest")]},
        )
    ]
