"""Add quota settings and the counts of what they deleted."""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [
        ("scalable", "0005_consumer_sessions"),
    ]

    operations = [
        migrations.AddField(
            model_name="namespace",
            name="quota",
            field=models.JSONField(null=True),
        ),
        migrations.AddField(
            model_name="subscription",
            name="idle_since",
            field=models.DateTimeField(null=True),
        ),
        migrations.AddField(
            model_name="subscription",
            name="missed_messages",
            field=models.PositiveBigIntegerField(db_default=0),
        ),
        migrations.AddField(
            model_name="topic",
            name="dropped_messages",
            field=models.PositiveBigIntegerField(db_default=0),
        ),
        migrations.AddField(
            model_name="topic",
            name="expired_messages",
            field=models.PositiveBigIntegerField(db_default=0),
        ),
        migrations.AddField(
            model_name="topic",
            name="expired_subscriptions",
            field=models.PositiveBigIntegerField(db_default=0),
        ),
        migrations.AddField(
            model_name="topic",
            name="quota",
            field=models.JSONField(null=True),
        ),
        migrations.AddField(
            model_name="topic",
            name="trimmed_messages",
            field=models.PositiveBigIntegerField(db_default=0),
        ),
        migrations.AddField(
            model_name="topic",
            name="unsubscribed_at",
            field=models.DateTimeField(null=True),
        ),
    ]
