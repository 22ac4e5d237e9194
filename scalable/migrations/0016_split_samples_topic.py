"""Split the load samples topic, and limit what a stopped load pipeline can retain in it."""

from django.db import migrations
from django.db.backends.base.schema import BaseDatabaseSchemaEditor
from django.db.migrations.state import StateApps
from django.utils import timezone

SEGMENTS = 8
WIDTH = 65536 // SEGMENTS
QUOTA = {"storage_bytes": 2**30, "action": "drop_oldest"}

LOCK_LOG = "SELECT FROM segment_log WHERE incarnation = %s FOR UPDATE"
TERMINATE_LOG = """
UPDATE segment_log AS log
   SET terminated_at = clock_timestamp(),
       end_offset = greatest(
           start_offset, (SELECT max(base_offset + count) FROM segment_batch WHERE log_id = log.log_id))
 WHERE incarnation = %s
"""
CREATE_LOG = "INSERT INTO segment_log (incarnation, segment_id, hash_start, hash_end) VALUES (%s, %s, %s, %s)"


def split_samples_topic(apps: StateApps, schema_editor: BaseDatabaseSchemaEditor) -> None:
    topics = apps.get_model("scalable", "Topic").objects.select_for_update()
    topic = topics.filter(namespace__tenant="system", namespace__name="load", name="samples", epoch=0).first()
    if topic is None:  # Unapplying this migration leaves the topic split.
        return
    now, child_ids = timezone.now(), list(range(1, SEGMENTS + 1))
    topic.epoch, topic.revision, topic.next_segment_id = 1, topic.revision + 1, SEGMENTS + 1
    topic.active_segments, topic.sealed_segments, topic.quota = SEGMENTS, 1, topic.quota or QUOTA
    topic.save()
    topic.segments.update(state="SEALED", sealed_epoch=1, sealed_at=now, child_ids=child_ids)
    schema_editor.execute(LOCK_LOG, [topic.pk])
    schema_editor.execute(TERMINATE_LOG, [topic.pk])
    for segment_id in child_ids:
        start, end = (segment_id - 1) * WIDTH, segment_id * WIDTH - 1
        topic.segments.create(
            segment_id=segment_id,
            hash_start=start,
            hash_end=end,
            state="ACTIVE",
            parent_ids=[0],
            created_epoch=1,
            created_at=now,
        )
        schema_editor.execute(CREATE_LOG, [topic.pk, segment_id, start, end])
    # Pending checks would block later schema changes in the same transaction.
    schema_editor.connection.check_constraints()


class Migration(migrations.Migration):
    dependencies = [("scalable", "0015_load_ingestion")]
    operations = [migrations.RunPython(split_samples_topic, migrations.RunPython.noop)]
