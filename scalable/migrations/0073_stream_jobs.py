from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("scalable", "0072_schema_deletion_times")]
    operations = [
        migrations.AddField("subscription", "job_engine", models.CharField(max_length=10, null=True)),
        migrations.AddField("subscription", "job_seen_at", models.DateTimeField(null=True)),
        migrations.AddField("subscription", "job_interval_ms", models.BigIntegerField(db_default=0)),
    ]
