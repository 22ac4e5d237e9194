"""Record when a periodic task last had no work."""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("scalable", "0029_covered_ranges")]
    operations = [migrations.AddField("schedule", "last_idle_at", models.DateTimeField(null=True))]
