"""Add the tables that record usage for the capacity report."""

import django.contrib.postgres.fields
from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [
        ("scalable", "0095_capacity_report"),
    ]

    operations = [
        migrations.CreateModel(
            name="DeletedTopicStats",
            fields=[
                ("incarnation", models.BigIntegerField(primary_key=True, serialize=False)),
                ("tenant", models.CharField(max_length=255)),
                ("namespace", models.CharField(max_length=255)),
                ("name", models.CharField(max_length=255)),
                ("created_at_ms", models.BigIntegerField()),
                ("deleted_at_ms", models.BigIntegerField(db_index=True)),
                ("storage_bytes", models.PositiveBigIntegerField()),
                ("active_segments", models.PositiveIntegerField()),
                (
                    "steps",
                    django.contrib.postgres.fields.ArrayField(
                        base_field=django.contrib.postgres.fields.ArrayField(
                            base_field=models.BigIntegerField(), size=None
                        ),
                        size=None,
                    ),
                ),
            ],
        ),
        migrations.CreateModel(
            name="UsageStep",
            fields=[
                ("start_ms", models.BigIntegerField(primary_key=True, serialize=False)),
                ("sums", models.JSONField()),
            ],
        ),
    ]
