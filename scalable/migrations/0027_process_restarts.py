"""Add the table of processes and their restarts."""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [
        ("scalable", "0026_producer_roles"),
    ]

    operations = [
        migrations.CreateModel(
            name="Process",
            fields=[
                (
                    "pk",
                    models.CompositePrimaryKey(
                        "kind", "name", blank=True, editable=False, primary_key=True, serialize=False
                    ),
                ),
                ("kind", models.CharField(max_length=16)),
                ("name", models.TextField()),
                ("is_running", models.BooleanField(default=False)),
                ("started_at", models.DateTimeField()),
                ("restarts", models.PositiveBigIntegerField(default=0)),
                ("last_restart_at", models.DateTimeField(null=True)),
                ("last_error", models.TextField(blank=True, default="")),
            ],
            options={
                "constraints": [
                    models.CheckConstraint(
                        condition=models.Q(
                            models.Q(("last_restart_at", None), ("restarts", 0)),
                            models.Q(("last_restart_at__isnull", False), ("restarts__gt", 0)),
                            _connector="OR",
                        ),
                        name="process_restarts",
                    )
                ],
            },
        ),
    ]
