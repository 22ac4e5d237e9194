"""Give each growth test the tables of a new installation, whatever ran before it."""

import pytest
from django.db import connection, transaction

from tests.support.databases import insert_seeded_rows


@pytest.fixture(autouse=True)
def new_tables(db: None, tables: tuple[str, ...], without_autovacuum: None) -> None:
    """Remove the dead rows and the planner statistics of earlier tests, which would change plans and counts.

    In a test that runs in one transaction, the locks also keep every other connection away from the tables.
    """
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute(f"TRUNCATE {', '.join(tables)} CASCADE")
        cursor.execute("DELETE FROM pg_statistic WHERE starelid = ANY(%s::regclass[])", [list(tables)])
        insert_seeded_rows(cursor, tables)
        # Run the deferred checks of these rows now, because a sweep in the test may prune a seeded segment.
        connection.check_constraints()
