"""Record when load reports resumed after an outage, so that the autoscaler does not take it for calm."""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("scalable", "0097_node_share")]

    operations = [migrations.AddField("loadwatermark", "resumed_at", models.DateTimeField(null=True))]
