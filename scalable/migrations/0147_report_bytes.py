from django.db import migrations, models

from scalable.db.operations import AddFieldSeparately


class Migration(migrations.Migration):
    atomic = False
    dependencies = [("scalable", "0146_covered_pauses")]
    operations = [
        AddFieldSeparately("topicreport", "unjudged_minutes", models.IntegerField(db_default=0)),
        AddFieldSeparately("topicreport", "bytes_in", models.FloatField(null=True)),
        AddFieldSeparately("topicreport", "bytes_out", models.FloatField(null=True)),
    ]
