from django.contrib.postgres.fields import ArrayField
from django.db import migrations, models

# The cursors have these acknowledgements. The column only tells the connected consumers.
FORGET_SKIPS = (
    "UPDATE scalable_assignment SET skipped = '{}' WHERE skipped <> '{}'; SET CONSTRAINTS ALL IMMEDIATE"
)


class Migration(migrations.Migration):
    dependencies = [("scalable", "0068_silent_connections")]

    operations = [
        migrations.RemoveField("clientconnection", "is_silent"),
        migrations.AlterField(
            "assignment",
            "skipped",
            ArrayField(ArrayField(models.BigIntegerField(), size=2), db_default=[], blank=True),
        ),
        migrations.RunSQL(FORGET_SKIPS, FORGET_SKIPS),
    ]
