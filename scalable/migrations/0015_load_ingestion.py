"""Store load trends, the load pipeline's progress, pending rollups and consumer capacity."""

from django.contrib.postgres.fields import ArrayField
from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("scalable", "0014_cluster_health")]

    operations = [
        migrations.AddField("segmentload", "trend_rates", ArrayField(models.FloatField(), null=True)),
        migrations.AddField("segmentload", "trend_slopes", ArrayField(models.FloatField(), null=True)),
        migrations.AddField("segmentload", "as_of_ms", models.BigIntegerField(db_default=0)),
        migrations.AddField(
            "subscriptionstats", "consumer_capacity", models.FloatField(default=0, db_default=0)
        ),
        migrations.AlterField(
            "loadrollup",
            "topic",
            models.ForeignKey("scalable.topic", on_delete=models.CASCADE, db_index=False),
        ),
        migrations.CreateModel(
            "LoadProgress",
            [
                ("query", models.CharField(max_length=20, primary_key=True, serialize=False)),
                ("query_id", models.CharField(max_length=255)),
                ("batch_id", models.PositiveBigIntegerField()),
                ("duration_ms", models.PositiveBigIntegerField()),
                ("watermark_ms", models.PositiveBigIntegerField(null=True)),
                ("reported_at_ms", models.PositiveBigIntegerField()),
                ("malformed", models.PositiveBigIntegerField()),
                ("late", models.PositiveBigIntegerField()),
                ("future", models.PositiveBigIntegerField()),
                ("missing", models.PositiveBigIntegerField()),
            ],
        ),
        migrations.CreateModel(
            "PendingRollup",
            [
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("block_ms", models.BigIntegerField()),
                ("topic_ids", ArrayField(models.BigIntegerField())),
                ("entries", models.PositiveBigIntegerField()),
            ],
        ),
    ]
