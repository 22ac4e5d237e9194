"""Operations for migrations that run beside traffic."""

from django.db import migrations, transaction
from django.db.backends.base.schema import BaseDatabaseSchemaEditor
from django.db.migrations.state import ProjectState


class AddFieldSeparately(migrations.AddField):
    """Adds a column in a transaction of its own, in a migration with `atomic = False`.

    A migration that has locked one busy table rarely gets a second, whose users then wait for the first.
    `migrate` repeats the whole migration after a lock timeout, so an existing column is skipped.
    """

    def database_forwards(
        self,
        app_label: str,
        schema_editor: BaseDatabaseSchemaEditor,
        from_state: ProjectState,
        to_state: ProjectState,
    ) -> None:
        connection = schema_editor.connection
        table = to_state.apps.get_model(app_label, self.model_name)._meta.db_table
        with connection.cursor() as cursor:
            columns = connection.introspection.get_table_description(cursor, table)

        if self.name not in {column.name for column in columns}:
            with transaction.atomic(connection.alias):
                super().database_forwards(app_label, schema_editor, from_state, to_state)
