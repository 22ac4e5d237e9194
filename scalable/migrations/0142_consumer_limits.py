from django.db import migrations, models

from scalable.db.operations import AddFieldSeparately


class Migration(migrations.Migration):
    atomic = False
    dependencies = [("scalable", "0141_write_pauses")]
    operations = [
        AddFieldSeparately("namespace", "consumer_limits", models.JSONField(null=True)),
        AddFieldSeparately("topic", "consumer_limits", models.JSONField(null=True)),
        AddFieldSeparately("subscription", "consumer_limits", models.JSONField(null=True)),
        AddFieldSeparately("subscriptionstats", "sizing", models.JSONField(null=True)),
    ]
