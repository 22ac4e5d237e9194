from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("scalable", "0001_squashed_0073")]
    operations = [
        migrations.CreateModel(
            "MessageLoss",
            [
                ("pk", models.CompositePrimaryKey("topic_id", "timeline", primary_key=True, serialize=False)),
                ("topic", models.ForeignKey("scalable.topic", models.CASCADE, db_index=False)),
                ("timeline", models.BigIntegerField()),
                ("ranges", models.JSONField()),
                ("is_acknowledged", models.BooleanField()),
            ],
        ),
        migrations.CreateModel(
            "StatsGap",
            [
                ("to_ms", models.BigIntegerField(primary_key=True, serialize=False)),
                ("from_ms", models.BigIntegerField()),
            ],
        ),
    ]
