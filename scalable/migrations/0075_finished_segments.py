from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("scalable", "0074_losses_and_stats_gaps")]
    operations = [
        migrations.AddField("SubscriptionReplication", "finished_segments", models.JSONField(null=True))
    ]
