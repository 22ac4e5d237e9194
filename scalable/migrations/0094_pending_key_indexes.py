"""Order every list of pending keys by due time, so that its scan can start at the floor."""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("scalable", "0093_floors")]

    operations = [
        # Version 0.4 searches only the first column of this index, which stays the same.
        migrations.RemoveIndex("pendingkey", "pending_key_held"),
        migrations.AddIndex(
            "pendingkey",
            models.Index(
                fields=["subscription", "due_at_ms"],
                condition=models.Q(holder__isnull=False),
                name="pending_key_held",
            ),
        ),
        migrations.AddIndex(
            "pendingkey",
            models.Index(
                fields=["subscription", "due_at_ms"],
                condition=models.Q(has_waiting=True, key_id__lt=2**62),
                name="pending_key_undelayed",
            ),
        ),
    ]
