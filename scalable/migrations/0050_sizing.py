"""Store the suggested consumer count with each measurement."""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("scalable", "0049_default_profile")]
    operations = [
        migrations.AddField(
            "subscriptionstats", "suggested_consumers", models.PositiveIntegerField(default=1, db_default=1)
        ),
        migrations.AddField(
            "subscriptionstats", "consumers", models.PositiveIntegerField(default=0, db_default=0)
        ),
        migrations.AddField(
            "subscriptionstats", "steady_ms", models.PositiveIntegerField(default=0, db_default=0)
        ),
    ]
