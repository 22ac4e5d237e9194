"""Store what a source says about its topic, and how replicated subscriptions have followed their peers."""

from django.db import migrations, models

# Earlier versions did not record who created a replica. A topic that is newer than its source's usually is one.
MARK_REPLICAS = """
UPDATE scalable_replicationsource source SET has_created_topic = true FROM scalable_topic topic
WHERE topic.id = source.topic_id
  AND extract(epoch FROM topic.created_at) * 1000 > (source.state ->> 'createdAtMs')::bigint
"""


class Migration(migrations.Migration):
    dependencies = [("scalable", "0088_standby")]

    operations = [
        migrations.AddField("subscriptionreplication", "advances", models.JSONField(null=True)),
        migrations.AddField("replicationsource", "has_created_topic", models.BooleanField(db_default=False)),
        migrations.AddField("replicationsource", "description", models.JSONField(null=True)),
        migrations.AddField("replicationsource", "complete_at_ms", models.BigIntegerField(null=True)),
        migrations.AddField("replicationsource", "is_forgotten", models.BooleanField(db_default=False)),
        migrations.RunSQL(MARK_REPLICAS, migrations.RunSQL.noop),
    ]
