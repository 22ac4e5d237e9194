from django.db import migrations, models

# A deletion covers all versions. One that is deleted while an older one is not was therefore never current.
FILL = """
UPDATE scalable_topicschema s SET deleted_at = coalesce(
    (SELECT s.created_at FROM scalable_topicschema older
     WHERE older.topic_id = s.topic_id AND older.version < s.version AND NOT older.deleted LIMIT 1),
    (SELECT min(e.at) FROM scalable_topic t
     JOIN scalable_namespace n ON n.id = t.namespace_id
     JOIN scalable_auditevent e ON e.target = 'topic://' || n.tenant || '/' || n.name || '/' || t.name
     WHERE t.id = s.topic_id AND e.action = 'schema.delete' AND e.outcome = 'done' AND e.at > s.created_at),
    now())
WHERE s.deleted
"""


class Migration(migrations.Migration):
    dependencies = [("scalable", "0071_pending_messages")]
    operations = [
        migrations.RemoveConstraint("topicschema", "schema_digest_unique"),
        migrations.AddField("topicschema", "deleted_at", models.DateTimeField(null=True)),
        migrations.RunSQL(FILL, "UPDATE scalable_topicschema SET deleted = deleted_at IS NOT NULL"),
        migrations.RemoveField("topicschema", "deleted"),
        migrations.AddConstraint(
            "topicschema",
            models.UniqueConstraint(
                fields=["topic", "digest"], condition=models.Q(deleted_at=None), name="schema_digest_unique"
            ),
        ),
    ]
