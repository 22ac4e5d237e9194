"""Store the capacity report."""

import django.contrib.postgres.fields
import django.db.models.deletion
from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [
        ("scalable", "0094_pending_key_indexes"),
    ]

    operations = [
        migrations.CreateModel(
            name="CapacityReport",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("day", models.DateField()),
                ("created_at_ms", models.BigIntegerField()),
                ("days", models.JSONField()),
                ("compared_days", models.PositiveSmallIntegerField()),
            ],
        ),
        migrations.CreateModel(
            name="CapacityOutlook",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("rank", models.PositiveIntegerField()),
                ("kind", models.CharField(max_length=32)),
                ("owner_id", models.BigIntegerField(null=True)),
                ("days_left", models.IntegerField(null=True)),
                ("content", models.TextField()),
                (
                    "report",
                    models.ForeignKey(
                        on_delete=django.db.models.deletion.CASCADE,
                        related_name="outlooks",
                        to="scalable.capacityreport",
                    ),
                ),
            ],
        ),
        migrations.CreateModel(
            name="CapacityUsage",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("tenant", models.CharField(max_length=255)),
                ("namespace", models.CharField(max_length=255)),
                ("name", models.CharField(blank=True, max_length=255)),
                ("namespace_key", models.BigIntegerField(null=True)),
                ("incarnation", models.BigIntegerField(null=True)),
                (
                    "week",
                    django.contrib.postgres.fields.ArrayField(base_field=models.FloatField(), size=None),
                ),
                (
                    "compared_week",
                    django.contrib.postgres.fields.ArrayField(base_field=models.FloatField(), size=None),
                ),
                (
                    "previous_week",
                    django.contrib.postgres.fields.ArrayField(base_field=models.FloatField(), size=None),
                ),
                (
                    "days",
                    django.contrib.postgres.fields.ArrayField(base_field=models.FloatField(), size=None),
                ),
                ("activity", models.CharField(blank=True, max_length=16)),
                ("idle_days", models.PositiveIntegerField()),
                ("unread_days", models.PositiveIntegerField()),
                (
                    "report",
                    models.ForeignKey(
                        on_delete=django.db.models.deletion.CASCADE,
                        related_name="usage",
                        to="scalable.capacityreport",
                    ),
                ),
            ],
        ),
    ]
