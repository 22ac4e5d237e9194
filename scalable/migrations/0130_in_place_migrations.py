import django.db.models.functions.text
from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [
        ("scalable", "0129_classic_topics"),
    ]

    operations = [
        migrations.CreateModel(
            name="InPlaceMigration",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("cluster", models.CharField(max_length=40)),
                ("topic", models.TextField()),
                ("state", models.CharField(max_length=16)),
                ("details", models.JSONField()),
                ("lease_token", models.BigIntegerField(default=0)),
                ("due_at", models.DateTimeField(null=True)),
                ("created_at", models.DateTimeField()),
                ("ended_at", models.DateTimeField(null=True)),
            ],
            options={
                "constraints": [
                    models.CheckConstraint(
                        condition=models.Q(
                            models.Q(
                                ("due_at__isnull", False),
                                ("ended_at", None),
                                ("state__in", ["PREPARING", "MIGRATING", "COPYING_POLICIES", "VERIFYING"]),
                            ),
                            models.Q(
                                ("due_at", None),
                                ("ended_at__isnull", False),
                                ("state__in", ["COMPLETED", "CANCELLED", "FAILED"]),
                            ),
                            _connector="OR",
                        ),
                        name="in_place_migration_state",
                    ),
                    models.UniqueConstraint(
                        django.db.models.functions.text.MD5("topic"),
                        condition=models.Q(("ended_at", None)),
                        name="in_place_migration_one_per_topic",
                    ),
                ],
            },
        ),
    ]
