from django.db import migrations, models

from scalable.db.operations import AddFieldSeparately


class Migration(migrations.Migration):
    atomic = False
    dependencies = [("scalable", "0143_rate_limits")]
    operations = [
        AddFieldSeparately("installation", "checked_since", models.DateTimeField(null=True)),
        AddFieldSeparately("topic", "checked_offsets", models.JSONField(null=True)),
    ]
