import django.db.models.deletion
from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [
        ("scalable", "0140_disconnections"),
    ]

    operations = [
        migrations.CreateModel(
            name="WritePause",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("role", models.CharField(max_length=255)),
                ("paused_at", models.DateTimeField()),
                ("paused_until", models.DateTimeField(null=True)),
                ("paused_by", models.TextField()),
                ("reason", models.TextField(blank=True)),
                (
                    "topic",
                    models.ForeignKey(
                        db_index=False,
                        on_delete=django.db.models.deletion.CASCADE,
                        related_name="write_pauses",
                        to="scalable.topic",
                    ),
                ),
            ],
            options={
                "constraints": [models.UniqueConstraint(fields=("topic", "role"), name="write_pause_unique")],
            },
        ),
    ]
