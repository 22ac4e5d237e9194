"""Limit replicated progress to the messages that a peer had, and bind each source to a role."""

from django.contrib.postgres.functions import RandomUUID
from django.db import migrations, models
from django.db.models.functions import Now

ADOPT = """
UPDATE scalable_subscription SET pairing = jsonb_build_object('id', left(md5(random()::text), 16))
WHERE replicated;
UPDATE scalable_replicationsource SET installation_ids = jsonb_build_array(state -> 'installationId')
WHERE state IS NOT NULL;
"""


class Migration(migrations.Migration):
    dependencies = [("scalable", "0028_kept_batches")]
    operations = [
        migrations.RunSQL(
            "ALTER TABLE segment_batch ADD origin_start bigint", "ALTER TABLE segment_batch DROP origin_start"
        ),
        migrations.AddField("installation", "signing_key", models.UUIDField(db_default=RandomUUID())),
        migrations.AddField("replicationsource", "role", models.CharField(default="", max_length=255)),
        migrations.AddField("replicationsource", "installation_ids", models.JSONField(default=list)),
        migrations.AddField("replicationsource", "origin_starts", models.JSONField(default=dict)),
        migrations.AddField("subscription", "pairing", models.JSONField(null=True)),
        migrations.AddField("topictombstone", "deleted_at", models.DateTimeField(db_default=Now())),
        migrations.RunSQL(ADOPT, migrations.RunSQL.noop),
    ]
