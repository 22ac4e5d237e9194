"""Record which days lack load samples, so that their reports do not count as complete."""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("scalable", "0084_finished_jobs")]

    operations = [
        migrations.CreateModel("LoadGap", [("day", models.DateField(primary_key=True, serialize=False))]),
        migrations.AddField("dailyreport", "lacks_samples", models.BooleanField(db_default=False)),
    ]
