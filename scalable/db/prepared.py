"""Run SQL as prepared statements on the Django connection of the current thread.

For a lookup by key, building and planning a query takes much longer than running it. Frequent statements
therefore use this module instead of the ORM. See docs/design/storage.md.
"""

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Any, Generic, Self, TypeVar

import psycopg
from django.db import DEFAULT_DB_ALIAS, connections
from django.db.backends.utils import CursorDebugWrapper, CursorWrapper

from scalable.db import pipeline
from scalable.db.pipeline import PipelinedConnection, PipelinedCursor

Row = tuple[Any, ...]
Values = Sequence[Any] | Mapping[str, Any]
AsyncExecute = Callable[[str, Mapping[str, str | int]], Awaitable[list[Row]]]
"""Like `execute`, on the event loop. It returns after the statement's own commit."""
T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)


class _Cursor(PipelinedCursor):
    """Binds parameters on the server, and receives binary results. Django's cursors do neither."""

    prepare: bool

    def execute(self, query: Any, params: Any = None, **_: Any) -> Self:
        try:
            return super().execute(query, params, prepare=self.prepare, binary=True)
        except psycopg.errors.FeatureNotSupported as error:
            if error.diag.source_function != "RevalidateCachedQuery":
                raise
            # The statement would fail for as long as this session lasts. Clients retry a lost connection.
            self.connection.close()
            raise psycopg.OperationalError("A migration changed a statement's result type.") from error


class _DeferredCursor(_Cursor):
    def execute(self, query: Any, params: Any = None, **_: Any) -> Self:
        assert isinstance(self.connection, PipelinedConnection)
        self.connection.defer(self, partial(super().execute, query, params))
        return self


def run(statement: str, values: Values = (), *, prepare: bool) -> psycopg.Cursor[Row]:
    """Run one statement and return its cursor. Raises Django's database errors.

    `prepare` lets PostgreSQL keep the plan, unless SCALABLE_PREPARED_STATEMENTS is off. A plan that was made
    for an empty table scans the whole table until the next ANALYZE. So do not prepare a statement that reads
    or joins a table that grows with traffic. The SQL functions forbid such plans, so calls of them are safe.

    JSON columns are decoded. Wrap JSON parameters in `psycopg.types.json.Jsonb`.
    """
    return _run(_Cursor, statement, values, prepare=prepare)


def _run(cursor_class: type[_Cursor], statement: str, values: Values, *, prepare: bool) -> _Cursor:
    connection = connections[DEFAULT_DB_ALIAS]
    connection.ensure_connection()
    connection.validate_no_broken_transaction()

    with connection.wrap_database_errors:
        cursor = cursor_class(connection.connection)
        cursor.prepare = prepare
        if not (connection.queries_logged or connection.execute_wrappers):
            return cursor.execute(statement, values)

    # The wrappers make the statement visible to Django's query log and instrumentation.
    log = CursorDebugWrapper(cursor, connection).debug_sql
    with log(statement, values) if connection.queries_logged else nullcontext():
        CursorWrapper(cursor, connection).execute(statement, values)
    return cursor


def execute(statement: str, values: Values = (), *, prepare: bool = True) -> list[Row]:
    """Like `run`, but return the rows, if the statement has any."""
    cursor = run(statement, values, prepare=prepare)
    return [] if cursor.rownumber is None else cursor.fetchall()


def defer(statement: str, values: Values = (), *, prepare: bool = True) -> Callable[[], list[Row]]:
    """Like `execute`, but in a transaction, send the statement with the next one or with the commit.

    The statement takes no lock until then, and `values` must not change. If it fails, that later statement
    raises the error, and the transaction cannot commit. So do not defer a statement whose error you handle.

    Returns a function that returns the rows. It costs a round trip only if no other statement has run since.
    """
    connection = connections[DEFAULT_DB_ALIAS]
    can_wait = connection.in_atomic_block and isinstance(connection.connection, PipelinedConnection)
    cursor = _run(_DeferredCursor if can_wait else _Cursor, statement, values, prepare=prepare)

    def fetch_rows() -> list[Row]:
        with connection.wrap_database_errors:
            if cursor.pgresult is None:
                pipeline.flush(cursor.connection)
            return cursor.fetchall()

    return fetch_rows


def to_array_literal(numbers: Iterable[int]) -> str:
    """Return an array as text. Unlike lists, such values can have different lengths within a parameter."""
    return "{" + ",".join(map(str, numbers)) + "}"


def to_columns(rows: Iterable[Sequence[object]]) -> list[object]:
    """Return an array parameter for each column of one or more rows. The statement must cast them.

    Numbers and booleans, which must not be None, go as text. The driver would examine each item of a list,
    which takes longer than the statement if there are thousands.
    """
    columns: list[Sequence[Any]] = list(zip(*rows, strict=True))
    return [to_array_literal(column) if isinstance(column[0], int) else list(column) for column in columns]


# Several queries in one statement


@dataclass(frozen=True, slots=True, eq=False)
class Query(Generic[T_co]):
    """A statement with named parameters, and the function that turns its rows into a result.

    Call it to run it alone, or pass it to `as_columns` to save a round trip.
    """

    statement: str
    parse: Callable[[list[Row]], T_co]

    def __call__(self, **values: object) -> T_co:
        return self.parse(execute(self.statement, values))

    def defer(self, **values: object) -> Callable[[], T_co]:
        """Send the query with the transaction's next statement. Return a function that gives the result."""
        fetch_rows = defer(self.statement, values)
        return lambda: self.parse(fetch_rows())


def as_columns(*statements: str) -> str:
    """Return a select list in which each column holds all the rows of one statement, in their order."""
    # Keep this short. psycopg parses a statement of over 4 KiB again for every execution.
    return ", ".join(f"ARRAY(SELECT r FROM ({statement.strip()}) r)" for statement in statements)


class Results:
    """The results of queries that ran as columns. `results[query]` is what the query alone would return."""

    def __init__(self, queries: Iterable[Query[Any]], columns: Iterable[list[Row]]) -> None:
        self._rows = dict(zip(queries, columns, strict=True))

    def __getitem__(self, query: Query[T]) -> T:
        return query.parse(self._rows[query])
