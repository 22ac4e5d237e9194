"""Create the built-in tenants and namespaces, and the topic that carries load samples."""

from typing import Any
from uuid import uuid4

from django.db import migrations
from django.db.backends.base.schema import BaseDatabaseSchemaEditor
from django.db.migrations.state import StateApps
from django.utils import timezone


def create_initial_data(apps: StateApps, schema_editor: BaseDatabaseSchemaEditor) -> None:
    now = timezone.now()

    def create(model: str, **fields: Any) -> Any:
        return apps.get_model("scalable", model).objects.create(created_at=now, **fields)

    _, is_new = apps.get_model("scalable", "AccessStamp").objects.get_or_create(
        id=1, defaults={"stamp": uuid4()}
    )
    if not is_new:  # Unapplying this migration leaves its rows in place.
        return
    create("Tenant", name="public")
    create("Tenant", name="system")
    create("Namespace", tenant="public", name="default")
    # The load pipeline never needs samples that are more than an hour old.
    namespace = create("Namespace", tenant="system", name="load", retention_seconds=3600)
    topic = create(
        "Topic", namespace=namespace, name="samples", epoch=0, next_segment_id=1, active_segments=1
    )
    create(
        "Segment", topic=topic, segment_id=0, hash_start=0, hash_end=65535, state="ACTIVE", created_epoch=0
    )
    schema_editor.execute(
        "INSERT INTO segment_log (incarnation, segment_id, hash_start, hash_end) VALUES (%s, 0, 0, 65535)",
        [topic.pk],
    )


class Migration(migrations.Migration):
    dependencies = [("scalable", "0002_sql_tables")]
    operations = [migrations.RunPython(create_initial_data, migrations.RunPython.noop)]
