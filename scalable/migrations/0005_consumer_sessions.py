"""Record consumer session ids and multi-topic subscriptions."""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("scalable", "0004_presence")]

    operations = [
        migrations.AddField(
            "consumerregistration", "session_id", models.CharField(max_length=255, db_default="", default="")
        ),
        migrations.AddField(
            "subscription", "multi_topic", models.BooleanField(db_default=False, default=False)
        ),
        migrations.AddIndex(
            "subscription",
            models.Index(
                fields=["id"], condition=models.Q(multi_topic=True), name="subscription_multi_topic"
            ),
        ),
    ]
