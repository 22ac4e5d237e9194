"""Store the autoscaler's reason with each of its operations."""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("scalable", "0099_topic_verdicts")]

    operations = [migrations.AddField("operation", "explanation", models.TextField(null=True))]
