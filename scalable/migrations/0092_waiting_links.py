"""Find the links that do not run, without reading the others."""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("scalable", "0091_batch_targets")]

    operations = [
        migrations.AddIndex(
            "replicationlink",
            models.Index(
                fields=["peer"], condition=~models.Q(state="replicating"), name="replication_link_waiting"
            ),
        ),
    ]
