"""Keep all four rates in the load history."""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("scalable", "0011_stats_history")]

    operations = [
        migrations.AddField("loadrollup", "bytes_rate_in", models.FloatField(db_default=0.0)),
        migrations.AddField("loadrollup", "msg_rate_out", models.FloatField(db_default=0.0)),
        migrations.AddField("loadrollup", "bytes_rate_out", models.FloatField(db_default=0.0)),
    ]
