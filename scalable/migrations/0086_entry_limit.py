"""Record that a Pulsar consumer has reached its limit of unacknowledged entries."""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("scalable", "0085_load_gaps")]

    operations = [
        migrations.AddField("clientconnection", "is_at_entry_limit", models.BooleanField(db_default=False)),
    ]
