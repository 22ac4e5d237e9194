"""Let a worker or beat report why it cannot work."""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("scalable", "0105_token_use")]

    operations = [
        migrations.AddField(
            model_name="heartbeat", name="fault", field=models.TextField(blank=True, db_default="")
        ),
    ]
