"""Store the schemas of topics."""

import django.db.models.deletion
import django.db.models.functions.datetime
from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("scalable", "0033_stamps")]
    operations = [
        migrations.CreateModel(
            name="TopicSchema",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("version", models.PositiveIntegerField()),
                ("type", models.PositiveSmallIntegerField()),
                ("data", models.BinaryField()),
                ("properties", models.JSONField()),
                ("digest", models.BinaryField()),
                ("size_bytes", models.PositiveIntegerField()),
                ("deleted", models.BooleanField(default=False)),
                ("created_at", models.DateTimeField(db_default=django.db.models.functions.datetime.Now())),
                (
                    "topic",
                    models.ForeignKey(
                        db_index=False,
                        on_delete=django.db.models.deletion.CASCADE,
                        related_name="schemas",
                        to="scalable.topic",
                    ),
                ),
            ],
            options={
                "constraints": [
                    models.UniqueConstraint(fields=("topic", "version"), name="schema_version_unique"),
                    models.UniqueConstraint(
                        condition=models.Q(deleted=False),
                        fields=("topic", "digest"),
                        name="schema_digest_unique",
                    ),
                ],
            },
        ),
    ]
