from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("scalable", "0075_audit_token")]
    operations = [
        migrations.AddField("SubscriptionReplication", "finished_segments", models.JSONField(null=True))
    ]
