import uuid

import django.utils.timezone
from django.db import migrations, models


class Migration(migrations.Migration):
    initial = True

    operations = [
        migrations.CreateModel(
            name="Topic",
            fields=[
                ("name", models.CharField(max_length=767, primary_key=True, serialize=False)),
                ("label", models.UUIDField(default=uuid.uuid4)),
                ("lease", models.UUIDField(null=True)),
                ("available_at", models.DateTimeField(null=True)),
                ("error", models.TextField(default="")),
                ("commit", models.JSONField(null=True)),
            ],
        ),
        migrations.CreateModel(
            name="Message",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False)),
                ("topic", models.CharField(max_length=767)),
                ("key", models.TextField(null=True)),
                ("value", models.BinaryField(null=True)),
                ("properties", models.JSONField(default=dict)),
                ("event_time_ms", models.BigIntegerField(default=0)),
                ("deliver_at_ms", models.BigIntegerField(default=0)),
                ("size_bytes", models.PositiveIntegerField()),
                ("created_at", models.DateTimeField(default=django.utils.timezone.now)),
                ("parked_because", models.TextField(null=True)),
            ],
            options={
                "indexes": [
                    models.Index(fields=["topic", "id"], name="scalable_outbox_order"),
                    models.Index(
                        condition=models.Q(("parked_because__isnull", False)),
                        fields=["topic"],
                        name="scalable_outbox_parked",
                    ),
                ],
            },
        ),
    ]
