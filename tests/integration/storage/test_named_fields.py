"""The SQL functions that only name the fields of a row or a step cost nothing, and name the right fields."""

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


@pytest.mark.parametrize(
    "function",
    [
        "segment_check_log",
        "segment_admit_batch",
        "segment_write_pauses",
        "segment_claim_targets",
        "segment_due_ranges",
        "segment_unclaimed_batches",
    ],
)
def test_step_of_an_append_or_claim_is_inlined(function: str) -> None:
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_get_function_identity_arguments(%s::regproc)", [function])
        (parameters,) = cursor.fetchone()
        arguments = ", ".join(parameter.split()[0] for parameter in parameters.split(","))

        given = f"jsonb_to_record('{{}}') AS given ({parameters})"
        cursor.execute(f"EXPLAIN VERBOSE SELECT step.* FROM {given}, {function}({arguments}) AS step")
        plan = "".join(line for (line,) in cursor.fetchall())

    assert function not in plan
