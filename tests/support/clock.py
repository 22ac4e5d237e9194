"""Simulate a clock that is set back, by moving every stored time forward."""

from django.db import transaction

from scalable.db import prepared

_TIME_COLUMNS = r"""
SELECT table_name::text, string_agg(format(
           CASE WHEN data_type = 'bigint' THEN '%%1$I = %%1$I + {seconds} * 1000'
                ELSE '%%1$I = %%1$I + interval ''{seconds} s''' END, column_name), ', ')
  FROM information_schema.columns
 WHERE table_schema = current_schema() AND (data_type = 'timestamp with time zone' OR column_name ~ '_at_ms$')
 GROUP BY table_name ORDER BY table_name = 'scalable_clock'
"""


def set_clock_back(seconds: int) -> None:
    """Move each table in a transaction of its own. The clock's comes last, as it was read after the rest."""
    for table, assignments in prepared.execute(_TIME_COLUMNS.format(seconds=seconds)):
        with transaction.atomic():
            prepared.execute("SET LOCAL session_replication_role = replica")  # Some times are immutable.
            prepared.execute(f"UPDATE {table} SET {assignments}", prepare=False)
