"""Record where a subscription was before its last move, and up to when a topic's messages were deleted."""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("scalable", "0108_swept_digest")]

    operations = [
        migrations.AddField("subscription", "last_move", models.JSONField(null=True)),
        migrations.AddField("topic", "deleted_until", models.DateTimeField(null=True)),
    ]
