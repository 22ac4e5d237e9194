"""Add the tables with each topic's daily results."""

import django.db.models.deletion
from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("scalable", "0151_audit_transactions")]

    operations = [
        migrations.CreateModel(
            name="RecordedDay",
            fields=[
                ("day", models.DateField(primary_key=True, serialize=False)),
                ("is_over", models.BooleanField()),
                ("is_complete", models.BooleanField()),
                ("load_report_ms", models.BigIntegerField(null=True)),
                ("is_load_complete", models.BooleanField(default=False)),
            ],
        ),
        migrations.CreateModel(
            name="RecordedTopic",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("incarnation", models.BigIntegerField()),
                ("tenant", models.CharField(max_length=255)),
                ("namespace", models.CharField(max_length=255)),
                ("name", models.CharField(max_length=255)),
                ("created_at_ms", models.BigIntegerField()),
                ("properties", models.JSONField(null=True)),
                ("topic_key", models.BigIntegerField(null=True)),
                ("namespace_key", models.BigIntegerField(null=True)),
                ("tenant_key", models.BigIntegerField(null=True)),
            ],
        ),
        migrations.CreateModel(
            name="RecordedUsage",
            fields=[
                (
                    "pk",
                    models.CompositePrimaryKey(
                        "day", "topic_id", blank=True, editable=False, primary_key=True, serialize=False
                    ),
                ),
                ("day", models.DateField()),
                (
                    "topic",
                    models.ForeignKey(
                        db_constraint=False,
                        on_delete=django.db.models.deletion.DO_NOTHING,
                        to="scalable.recordedtopic",
                    ),
                ),
                ("messages_in", models.BigIntegerField()),
                ("bytes_in", models.BigIntegerField()),
                ("messages_out", models.BigIntegerField()),
                ("bytes_out", models.BigIntegerField()),
                ("storage_bytes", models.BigIntegerField()),
                ("mean_storage_bytes", models.BigIntegerField()),
                ("segment_hours", models.FloatField()),
                ("is_traffic_complete", models.BooleanField()),
                ("peak_load", models.FloatField(null=True)),
                ("overloaded_minutes", models.FloatField(null=True)),
                ("is_load_complete", models.BooleanField(db_default=False)),
            ],
        ),
        migrations.AddField("deletedtopicstats", "properties", models.JSONField(null=True)),
    ]
