from django.apps.registry import Apps
from django.db import migrations
from django.db.backends.base.schema import BaseDatabaseSchemaEditor
from django.db.models import CASCADE, F, ForeignKey, Index, Model, Q

FIELDS = ["subscription", "segment_id"]
IS_OWNED = Q(owner__isnull=False) | Q(next_owner__isnull=False)
INDEXES = [
    ("segment", Index(F("topic") + 0, "created_epoch", name="segment_created_epoch")),
    ("assignment", Index(fields=FIELDS, condition=Q(drained=False), name="assignment_undrained")),
    ("assignment", Index(fields=FIELDS, condition=IS_OWNED, name="assignment_owned")),
    ("assignment", Index(fields=FIELDS, condition=Q(hash_start__gt=0), name="assignment_divided")),
]
# A unique index starts with each of these columns. With stale statistics, PostgreSQL prefers the shorter index, and
# reads all segments of a topic to find one.
REDUNDANT = {
    "scalable_segment_topic_id_3afbcaaa": "scalable_segment (topic_id)",
    "scalable_assignment_subscription_id_6cdf67f1": "scalable_assignment (subscription_id)",
}


def choose_mode(editor: BaseDatabaseSchemaEditor) -> str:
    """Block no writers, unless the caller has opened a transaction, in which PostgreSQL cannot avoid that."""
    return "" if editor.connection.in_atomic_block else "CONCURRENTLY"


def drop_indexes(apps: Apps, editor: BaseDatabaseSchemaEditor) -> None:
    for _, index in INDEXES:
        editor.execute(f"DROP INDEX {choose_mode(editor)} IF EXISTS {index.name}")


def create_indexes(apps: Apps, editor: BaseDatabaseSchemaEditor) -> None:
    drop_indexes(apps, editor)  # An interrupted run leaves some behind, and one of them can be invalid.
    mode = choose_mode(editor)
    for model, index in INDEXES:
        editor.execute(index.create_sql(apps.get_model("scalable", model), editor, concurrently=bool(mode)))
    for name in REDUNDANT:
        editor.execute(f"DROP INDEX {mode} IF EXISTS {name}")


def restore_indexes(apps: Apps, editor: BaseDatabaseSchemaEditor) -> None:
    drop_indexes(apps, editor)
    for name, columns in REDUNDANT.items():
        editor.execute(f"CREATE INDEX {choose_mode(editor)} IF NOT EXISTS {name} ON {columns}")


def without_index(model: str, field: str) -> migrations.AlterField:
    key: ForeignKey[Model] = ForeignKey(
        f"scalable.{field}", CASCADE, related_name=f"{model}s", db_index=False
    )
    return migrations.AlterField(model, field, key)


class Migration(migrations.Migration):
    atomic = False
    dependencies = [("scalable", "0077_assigned_epochs")]
    operations = [
        migrations.SeparateDatabaseAndState(
            database_operations=[migrations.RunPython(create_indexes, restore_indexes)],
            state_operations=[
                *(migrations.AddIndex(model, index) for model, index in INDEXES),
                without_index("segment", "topic"),
                without_index("assignment", "subscription"),
            ],
        )
    ]
