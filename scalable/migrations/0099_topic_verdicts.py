"""Store the advice that Spark has checked."""

import django.db.models.deletion
from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("scalable", "0098_load_resumed_at")]

    operations = [
        migrations.AddField(
            model_name="dailyreport", name="replayed_from_ms", field=models.BigIntegerField(null=True)
        ),
        migrations.CreateModel(
            name="TopicVerdict",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("day", models.DateField(db_index=True)),
                ("rank", models.IntegerField()),
                ("has_advice", models.BooleanField()),
                ("content", models.TextField()),
                (
                    "topic",
                    models.ForeignKey(
                        db_constraint=False,
                        on_delete=django.db.models.deletion.CASCADE,
                        related_name="verdicts",
                        to="scalable.topic",
                    ),
                ),
            ],
        ),
    ]
