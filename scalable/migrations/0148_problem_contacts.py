from django.db import migrations, models

from scalable.db.operations import AddFieldSeparately


class Migration(migrations.Migration):
    atomic = False
    dependencies = [("scalable", "0147_report_bytes")]
    operations = [
        AddFieldSeparately(model, field, models.TextField(blank=True, db_default=""))
        for model in ("problem", "endedproblem")
        for field in ("owner", "runbook")
    ]
