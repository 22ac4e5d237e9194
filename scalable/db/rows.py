"""Update many rows of a table with one statement."""

from collections.abc import Sequence

import msgspec
from django.db.models import Model

from scalable.db import prepared

_UPDATE = """
UPDATE {table} AS stored SET {assignments}
FROM json_populate_recordset(NULL::{table}, %s::json) AS given WHERE stored.{key} = given.{key}
"""


def update_rows(rows: Sequence[Model], columns: Sequence[str]) -> None:
    """Like `bulk_update`, which builds an expression for each value. An upsert would write more WAL."""
    if not rows:
        return

    table = rows[0]._meta.db_table
    key = rows[0]._meta.pk.attname
    assignments = ", ".join(f"{column} = given.{column}" for column in columns)
    values = [{column: getattr(row, column) for column in (key, *columns)} for row in rows]

    statement = _UPDATE.format(table=table, key=key, assignments=assignments)
    prepared.run(statement, [msgspec.json.encode(values).decode()], prepare=False)
