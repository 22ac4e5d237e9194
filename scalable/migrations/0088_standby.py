"""Record where the consumers of a replicated subscription run."""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("scalable", "0087_pulsar_checks")]

    operations = [
        migrations.AddField(
            "subscriptionreplication", "has_consumers", models.BooleanField(db_default=False)
        ),
        migrations.AddField(
            "subscriptionreplication", "consumer_term", models.PositiveBigIntegerField(db_default=0)
        ),
        migrations.AddField("subscriptionreplication", "peer_reports", models.JSONField(null=True)),
    ]
