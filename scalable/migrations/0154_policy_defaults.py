"""Record the server's policy defaults, so that a change of them does not alter the past."""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("scalable", "0153_queue_jobs")]
    operations = [
        migrations.CreateModel(
            "PolicyDefaults",
            [
                ("since_ms", models.BigIntegerField(primary_key=True, serialize=False)),
                ("policy", models.JSONField()),
            ],
        ),
    ]
