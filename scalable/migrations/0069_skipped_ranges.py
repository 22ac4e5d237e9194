from django.contrib.postgres.fields import ArrayField
from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("scalable", "0068_silent_connections")]

    operations = [
        migrations.RemoveField("clientconnection", "is_silent"),
        # The cursors have these acknowledgements. The column only tells the connected consumers.
        migrations.RunSQL("UPDATE scalable_assignment SET skipped = '{}' WHERE skipped <> '{}'"),
        migrations.RunSQL("SET CONSTRAINTS ALL IMMEDIATE"),
        migrations.AlterField(
            "assignment",
            "skipped",
            ArrayField(ArrayField(models.BigIntegerField(), size=2), db_default=[], blank=True),
        ),
    ]
