"""Let subscriptions be paused, and record when their consumers were last seen."""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("scalable", "0099_topic_verdicts")]

    operations = [
        migrations.AddField("subscription", "paused_at", models.DateTimeField(null=True)),
        migrations.AddField("subscription", "paused_until", models.DateTimeField(null=True)),
        migrations.AddField("subscription", "paused_by", models.TextField(db_default="", blank=True)),
        migrations.AddConstraint(
            "subscription",
            models.CheckConstraint(
                condition=models.Q(paused_at__isnull=False) | models.Q(paused_until=None),
                name="subscription_pause",
            ),
        ),
        migrations.AddIndex(
            "subscription",
            models.Index(
                fields=["id"], condition=models.Q(paused_at__isnull=False), name="subscription_paused"
            ),
        ),
        migrations.AddField("subscriptionstats", "consumers_seen_at_ms", models.BigIntegerField(null=True)),
        migrations.AddField("node", "pause_version", models.BigIntegerField(db_default=0)),
        migrations.CreateModel(
            "PauseVersion",
            [
                ("id", models.SmallIntegerField(primary_key=True, serialize=False)),
                ("version", models.BigIntegerField()),
            ],
        ),
    ]
