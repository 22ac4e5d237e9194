from django.contrib.postgres.fields import ArrayField
from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("scalable", "0041_repeated_deliveries")]
    operations = [
        migrations.AddField(
            "subscription", "sought_stamps", ArrayField(models.BigIntegerField(), db_default=[], blank=True)
        ),
    ]
