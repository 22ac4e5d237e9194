"""Record the transaction of each audit event, so that a snapshot can tell which events it has seen."""

from django.apps.registry import Apps
from django.db import migrations, models, transaction
from django.db.backends.base.schema import BaseDatabaseSchemaEditor

CURRENT_TRANSACTION = models.Func(
    template="pg_current_xact_id()::text::bigint", output_field=models.BigIntegerField()
)
INDEX = models.Index(
    fields=["transaction_id"], condition=models.Q(transaction_id__isnull=False), name="audit_by_transaction"
)

# A new column with this default would rewrite the table.
ADD_COLUMN = """
ALTER TABLE scalable_auditevent ADD COLUMN IF NOT EXISTS transaction_id bigint;
ALTER TABLE scalable_auditevent ALTER COLUMN transaction_id SET DEFAULT (pg_current_xact_id()::text::bigint);
"""


def add_column(apps: Apps, editor: BaseDatabaseSchemaEditor) -> None:
    """`migrate` limits the wait for a lock only within a transaction."""
    with transaction.atomic(editor.connection.alias):
        editor.execute(ADD_COLUMN, params=None)


def drop_column(apps: Apps, editor: BaseDatabaseSchemaEditor) -> None:
    editor.execute("ALTER TABLE scalable_auditevent DROP COLUMN transaction_id")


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
    dependencies = [("scalable", "0150_temporary_grants")]
    operations = [
        migrations.SeparateDatabaseAndState(
            database_operations=[migrations.RunPython(add_column, drop_column)],
            state_operations=[
                migrations.AddField(
                    "auditevent",
                    "transaction_id",
                    models.BigIntegerField(null=True, db_default=CURRENT_TRANSACTION),
                )
            ],
        ),
        migrations.SeparateDatabaseAndState(
            database_operations=[migrations.RunPython(create_index, drop_index)],
            state_operations=[migrations.AddIndex("auditevent", INDEX)],
        ),
    ]
