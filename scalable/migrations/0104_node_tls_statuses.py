"""Store what each node reports about its certificates."""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("scalable", "0103_problem_kinds")]

    operations = [migrations.AddField("node", "tls_statuses", models.JSONField(null=True))]
