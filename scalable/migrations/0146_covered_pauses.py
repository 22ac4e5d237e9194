from django.db import migrations, models

from scalable.db.operations import AddFieldSeparately


class Migration(migrations.Migration):
    atomic = False
    dependencies = [("scalable", "0145_client_ids")]
    operations = [
        AddFieldSeparately("subscription", "covered_pauses", models.JSONField(null=True)),
        AddFieldSeparately("writepause", "covered_pauses", models.JSONField(null=True)),
    ]
