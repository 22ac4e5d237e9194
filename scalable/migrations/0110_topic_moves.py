"""Record the moves of topics, and which nodes can get a topic."""

import django.db.models.deletion
from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("scalable", "0109_undo_moves")]

    operations = [
        migrations.AddField(model_name="node", name="can_lead", field=models.BooleanField(db_default=True)),
        migrations.CreateModel(
            name="TopicMove",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("term", models.BigIntegerField()),
                ("source_url", models.CharField(max_length=255)),
                ("target_url", models.CharField(max_length=255)),
                ("reason", models.CharField(max_length=16)),
                ("detail", models.TextField(blank=True)),
                ("moved_at", models.DateTimeField(db_index=True)),
                (
                    "topic",
                    models.ForeignKey(
                        db_constraint=False,
                        db_index=False,
                        on_delete=django.db.models.deletion.CASCADE,
                        related_name="moves",
                        to="scalable.topic",
                    ),
                ),
            ],
            options={
                "constraints": [models.UniqueConstraint(fields=("topic", "term"), name="topic_move_term")]
            },
        ),
    ]
