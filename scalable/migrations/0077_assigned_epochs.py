from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("scalable", "0076_finished_segments")]
    operations = [
        migrations.AddField("subscription", "assigned_epoch", models.BigIntegerField(db_default=-1)),
    ]
