"""Run SQL as prepared statements on the Django connection of the current thread.

For a lookup by key, building and planning a query takes much longer than running it. Frequent statements
therefore use this module instead of the ORM. See docs/design/storage.md.
"""

from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from typing import Any, Self

import psycopg
from django.db import DEFAULT_DB_ALIAS, connections
from django.db.backends.utils import CursorDebugWrapper, CursorWrapper

Row = tuple[Any, ...]


class PreparedCursor(psycopg.Cursor[Row]):
    """Prepares a statement on first use, unless SCALABLE_PREPARED_STATEMENTS is off. Results are binary."""

    def execute(
        self, query: Any, params: Any = None, *, prepare: bool | None = True, binary: bool | None = True
    ) -> Self:
        try:
            return super().execute(query, params, prepare=prepare, binary=binary)
        except psycopg.errors.FeatureNotSupported as error:
            if error.diag.source_function != "RevalidateCachedQuery":
                raise
            # The statement would fail for as long as this session lasts. Clients retry a lost connection.
            self.connection.close()
            raise psycopg.OperationalError("A migration changed a statement's result type.") from error


def execute(statement: str, values: Sequence[Any] | Mapping[str, Any] = ()) -> list[Row]:
    """Run one statement and return its rows, if it has any. Raises Django's database errors.

    JSON columns are decoded. Wrap JSON parameters in `psycopg.types.json.Jsonb`.
    """
    connection = connections[DEFAULT_DB_ALIAS]
    connection.ensure_connection()
    with connection.wrap_database_errors:
        cursor = PreparedCursor(connection.connection)
    # The wrappers make the statement visible to Django's query log and instrumentation.
    log = CursorDebugWrapper(cursor, connection).debug_sql
    with log(statement, values) if connection.queries_logged else nullcontext():
        CursorWrapper(cursor, connection).execute(statement, values)
    return [] if cursor.rownumber is None else cursor.fetchall()
