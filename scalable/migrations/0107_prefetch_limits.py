"""Record how many messages a node's consumers may still process during a pause."""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("scalable", "0106_heartbeat_fault")]

    operations = [
        migrations.AddField("node", "prefetch_limits", models.JSONField(null=True)),
    ]
