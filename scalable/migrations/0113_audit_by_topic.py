from django.apps.registry import Apps
from django.db import migrations
from django.db.backends.base.schema import BaseDatabaseSchemaEditor
from django.db.models import F, Func, Index, Q, TextField, Value

INDEX = Index(
    Func("target", Value("[^/]+/[^/]+/[^/]+"), function="substring", output_field=TextField()),
    F("id").desc(),
    condition=Q(outcome="done") & ~Q(action__startswith="operation.") & ~Q(action__startswith="segment."),
    name="audit_by_topic",
)


def drop_index(apps: Apps, editor: BaseDatabaseSchemaEditor) -> None:
    mode = "" if editor.connection.in_atomic_block else "CONCURRENTLY"
    editor.execute(f"DROP INDEX {mode} IF EXISTS {INDEX.name}")


def create_index(apps: Apps, editor: BaseDatabaseSchemaEditor) -> None:
    """Block no writers, unless the caller has opened a transaction, in which PostgreSQL cannot avoid that."""
    drop_index(apps, editor)  # An interrupted run leaves an invalid index behind.
    model = apps.get_model("scalable", "auditevent")
    editor.execute(
        INDEX.create_sql(model, editor, concurrently=not editor.connection.in_atomic_block), params=None
    )


class Migration(migrations.Migration):
    atomic = False
    dependencies = [("scalable", "0112_deletion_protection")]
    operations = [
        migrations.SeparateDatabaseAndState(
            database_operations=[migrations.RunPython(create_index, drop_index)],
            state_operations=[migrations.AddIndex("auditevent", INDEX)],
        )
    ]
