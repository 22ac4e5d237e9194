"""Limits per tenant and namespace."""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("scalable", "0035_backlog_exact")]

    operations = [
        migrations.AddField("tenant", "limits", models.JSONField(null=True)),
        migrations.AddField("namespace", "limits", models.JSONField(null=True)),
        migrations.AddField("topic", "uses_reserve", models.BooleanField(db_default=False, default=False)),
        migrations.AddField("node", "limit_use", models.JSONField(null=True)),
    ]
