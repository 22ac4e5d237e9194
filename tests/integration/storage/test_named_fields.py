"""The SQL functions that only name the fields of a row cost nothing, and name the right ones."""

import pytest
from django.db import connection

pytestmark = [pytest.mark.core, pytest.mark.django_db]


@pytest.mark.parametrize("table", ["segment_batch", "segment_pending"])
def test_row_function_is_inlined_and_keeps_each_column_in_its_place(table: str) -> None:
    with connection.cursor() as cursor:
        columns = [column.name for column in connection.introspection.get_table_description(cursor, table)]
        arguments = ", ".join(f"{column} => {column}" for column in columns)

        cursor.execute(f"EXPLAIN VERBOSE SELECT {table}_row({arguments}) FROM {table}")
        plan = "".join(line for (line,) in cursor.fetchall())

    assert f"Output: ROW({', '.join(columns)})" in plan
