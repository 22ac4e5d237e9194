from django.contrib.postgres.fields import ArrayField
from django.db import migrations, models

from scalable.db.operations import AddFieldSeparately


class Migration(migrations.Migration):
    atomic = False
    dependencies = [("scalable", "0148_problem_contacts")]
    operations = [
        AddFieldSeparately("grant", "exact_actions", ArrayField(models.CharField(max_length=16), null=True)),
        AddFieldSeparately("namespace", "visible_fields", ArrayField(models.TextField(), null=True)),
        AddFieldSeparately("topic", "visible_fields", ArrayField(models.TextField(), null=True)),
    ]
