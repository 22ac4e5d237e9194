"""Store the daily reports, so that each caller can read its own topics' part."""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("scalable", "0065_reporter_lease")]
    operations = [
        migrations.CreateModel(
            name="DailyReport",
            fields=[
                ("day", models.DateField(primary_key=True, serialize=False)),
                ("created_at_ms", models.BigIntegerField()),
                ("from_ms", models.BigIntegerField()),
                ("to_ms", models.BigIntegerField()),
                ("step_ms", models.IntegerField()),
                ("unreadable_files", models.IntegerField()),
            ],
        ),
        migrations.CreateModel(
            name="TopicReport",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                (
                    "report",
                    models.ForeignKey(
                        on_delete=models.CASCADE, related_name="topics", to="scalable.dailyreport"
                    ),
                ),
                (
                    "topic",
                    models.ForeignKey(
                        db_constraint=False,
                        on_delete=models.CASCADE,
                        related_name="reports",
                        to="scalable.topic",
                    ),
                ),
                ("messages", models.FloatField()),
                ("peak_load", models.FloatField()),
                ("overloaded_minutes", models.FloatField()),
                ("segment_hours", models.FloatField()),
                ("needed_hours", models.FloatField()),
                ("saved_hours", models.FloatField()),
                ("content", models.TextField()),
            ],
        ),
    ]
