from django.db import migrations, models

from scalable.db.operations import AddFieldSeparately


class Migration(migrations.Migration):
    atomic = False
    dependencies = [("scalable", "0154_policy_defaults")]
    operations = [AddFieldSeparately("topic", "failure_source", models.TextField(null=True))]
