"""Tell owners of skipped messages, and the diagnosis of disconnected consumers."""

from django.contrib.postgres.fields import ArrayField
from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("scalable", "0051_shared_subscriptions")]
    operations = [
        migrations.AddField(
            "assignment", "skipped", ArrayField(models.BigIntegerField(), db_default=[], blank=True)
        ),
        migrations.AddField("consumerregistration", "is_disconnected", models.BooleanField(db_default=False)),
    ]
