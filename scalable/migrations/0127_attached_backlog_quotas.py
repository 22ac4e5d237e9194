from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("scalable", "0126_broker_versions")]
    operations = [migrations.AddField("attachedcluster", "backlog_quotas", models.JSONField(null=True))]
