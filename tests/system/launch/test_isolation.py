"""Each test starts with only the rows that the migrations created."""

import pytest
from django.db import connection

pytestmark = pytest.mark.django_db(transaction=True)


def count(query: str) -> int:
    with connection.cursor() as cursor:
        cursor.execute(query)
        value: int = cursor.fetchone()[0]
    return value


@pytest.mark.parametrize("run", ["first", "second"])
def test_database_is_reset_to_seeded_rows(run: str) -> None:
    assert count("SELECT count(*) FROM scalable_namespace") == 2
    assert count("SELECT count(*) FROM segment_log") == 9
    with connection.cursor() as cursor:
        cursor.execute("SELECT segment_create(4711, '{0}', '{0}', '{65535}', '{}', '{}')")
    assert count("SELECT count(*) FROM segment_log") == 10
