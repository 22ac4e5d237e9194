"""Store the fraction of a node that each segment uses."""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("scalable", "0096_usage_history")]

    operations = [migrations.AddField("segmentload", "node_share", models.FloatField(null=True))]
