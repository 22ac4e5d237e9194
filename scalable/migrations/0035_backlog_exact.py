"""Record whether a subscription's measured backlog is exact."""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("scalable", "0034_schemas")]

    operations = [
        migrations.AddField(
            model_name="subscriptionstats",
            name="backlog_exact",
            field=models.BooleanField(db_default=True, default=True),
        ),
    ]
