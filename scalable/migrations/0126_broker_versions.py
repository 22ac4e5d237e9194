from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("scalable", "0125_unknown_attached_lags")]
    operations = [
        migrations.AddField("attachedcluster", "broker_versions", models.JSONField(null=True)),
        migrations.AddField("attachedcluster", "upgrade_confirmed_at", models.DateTimeField(null=True)),
        migrations.AddField(
            "attachedcluster", "version_obstacle", models.TextField(null=True, db_default="unknown_version")
        ),
        migrations.AddField("attachedtopic", "retention_obstacle", models.TextField(null=True)),
        # Version 0.7 still uses the column.
        migrations.SeparateDatabaseAndState(
            state_operations=[migrations.RemoveField("attachedtopic", "pruning")]
        ),
        migrations.AddField(
            "topicstats", "is_backlog_known", models.BooleanField(default=True, db_default=True)
        ),
        migrations.AddField(
            "subscriptionstats", "is_backlog_known", models.BooleanField(default=True, db_default=True)
        ),
    ]
