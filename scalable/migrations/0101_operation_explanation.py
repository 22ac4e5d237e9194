"""Store the autoscaler's reason with each of its operations."""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("scalable", "0100_subscription_pauses")]

    operations = [migrations.AddField("operation", "explanation", models.TextField(null=True))]
