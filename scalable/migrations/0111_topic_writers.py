"""Record each role's last write to a topic."""

from django.contrib.postgres.fields import ArrayField
from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("scalable", "0110_topic_moves")]

    operations = [
        migrations.CreateModel(
            name="TopicWriter",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                (
                    "topic",
                    models.ForeignKey(
                        "scalable.topic",
                        models.DO_NOTHING,
                        db_constraint=False,
                        db_index=False,
                        related_name="+",
                    ),
                ),
                ("role", models.TextField()),
                ("permission", models.TextField()),
                ("roles", ArrayField(models.TextField())),
                ("last_write_at", models.DateTimeField(db_index=True)),
            ],
            options={
                "constraints": [
                    models.UniqueConstraint(
                        fields=["topic", "role", "permission"], name="topic_writer_unique"
                    )
                ]
            },
        ),
    ]
