"""Let many calls of ordinary services share their statements. See docs/design/controller.md.

`run_group` runs each call until it reaches a `look_up` that has no answer yet. It then executes each distinct
statement once, joined to the parameters of all the calls that wait for it, and starts those calls again.
A call that needs any other statement is handed back, so a group cannot repeat a write or wait for a row lock.

For example, 100 calls of a service with two lookups take two statements instead of 200. In return, each call
starts three times: up to its first lookup, up to its second, and to its end. See `replayable` for the rule.
"""

import re
import threading
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import lru_cache, partial
from itertools import count
from typing import Generic, NamedTuple, NoReturn, TypeVar
from uuid import UUID

import msgspec
from django.db import DEFAULT_DB_ALIAS, connections

from scalable.db import prepared
from scalable.db.prepared import Row, Values

T = TypeVar("T")
ServiceT = TypeVar("ServiceT", bound=Callable[..., object])

_SQL_TYPES: Mapping[type, str] = {bool: "boolean", int: "bigint", float: "float8", str: "text", UUID: "uuid"}
_PLACEHOLDER = re.compile(r"%(?:\((\w+)\))?s")


class Returned(NamedTuple, Generic[T]):
    value: T


class _Unanswered(BaseException):
    """Interrupts a call at a lookup. No service may catch it, so it is not an Exception."""


class _HandedBack(BaseException):
    """Interrupts a call that must run alone."""


class _Group(threading.local):
    answers: dict[tuple[str, bytes], list[Row]] | None = None
    """The running call's rows, by statement and encoded parameters."""


_group = _Group()


def replayable(service: ServiceT) -> ServiceT:
    """Allow `run_group` to interrupt a service at any statement, and to start it again.

    Before its last statement, the service and all that it calls must have no effect outside the database.
    A metric, a log line or a notification there would repeat. Work that waits for the commit is safe.
    """
    vars(service)["is_replayable"] = True
    return service


def _is_replayable(call: Callable[..., object]) -> bool:
    return _is_replayable(call.func) if isinstance(call, partial) else hasattr(call, "is_replayable")


def is_grouped() -> bool:
    return _group.answers is not None


def look_up(statement: str, values: Values) -> list[Row]:
    """Like `prepared.execute`, for a statement that only reads and takes no row lock."""
    if _group.answers is None or connections[DEFAULT_DB_ALIAS].in_atomic_block:
        return prepared.execute(statement, values)

    pairs = values.items() if isinstance(values, Mapping) else enumerate(values)
    row = {f"p_{name}": value for name, value in pairs}
    encoded = msgspec.json.encode(row)

    if (rows := _group.answers.get((statement, encoded))) is None:
        columns = ", ".join(f"{name} {_find_type(value)}" for name, value in row.items())
        raise _Unanswered(statement, columns, encoded)
    return rows


def write_unless_locked(statement: str, values: Values) -> list[Row]:
    """Like `look_up`, for a SELECT that writes through a function. Only the takeover of a lease does.

    A replay gets the stored rows, and does not write again. The statement must skip locked rows, or one
    topic could delay its whole group. It must also be idempotent, because a call that is handed back later
    starts afresh.
    """
    return look_up(statement, values)


def look_up_together(*queries: tuple[str, Sequence[object]]) -> Sequence[list[Row]]:
    """Run lookups with positional parameters in one round trip and snapshot. Return the rows of each."""
    columns = prepared.as_columns(*(statement for statement, _ in queries))
    parameters = [value for _, values in queries for value in values]
    return look_up(f"SELECT {columns}", parameters)[0]


def run_group(calls: Sequence[Callable[[], T]]) -> list[Returned[T] | Exception | None]:
    """Return each call's result or error, or None if it must run alone. Raises Django's database errors.

    A call that is not `replayable` is handed back before it starts.
    """
    connection = connections[DEFAULT_DB_ALIAS]
    connection.ensure_connection()

    outcomes: list[Returned[T] | Exception | None] = [None] * len(calls)
    # Each call has its own answers, so that none is older than the call's previous one.
    answers: list[dict[tuple[str, bytes], list[Row]]] = [{} for _ in calls]
    ready = [index for index, call in enumerate(calls) if _is_replayable(call)]

    while ready:
        # By statement and column types, the encoded parameters of each call that waits for that statement.
        waiting: dict[tuple[str, str], dict[int, bytes]] = defaultdict(dict)
        with connection.execute_wrapper(_hand_back):
            for index in ready:
                _group.answers = answers[index]
                try:
                    outcomes[index] = Returned(calls[index]())
                except _Unanswered as lookup:
                    statement, columns, encoded = lookup.args
                    waiting[statement, columns][index] = encoded
                except _HandedBack:
                    pass
                except Exception as error:
                    outcomes[index] = error
                finally:
                    _group.answers = None

        for (statement, columns), parameters in waiting.items():
            for index, rows in _execute(statement, columns, parameters):
                answers[index][statement, parameters[index]] = rows
        ready = [index for parameters in waiting.values() for index in parameters]
    return outcomes


def _hand_back(*_: object) -> NoReturn:
    raise _HandedBack


def _find_type(value: object) -> str:
    """Return the SQL type of a parameter. A value without one, such as None, makes the call run alone."""
    if isinstance(value, list) and value:
        return f"{_find_type(value[0])}[]"

    sql_type = _SQL_TYPES.get(type(value))
    if sql_type is None:
        raise _HandedBack
    return sql_type


def _execute(
    statement: str, columns: str, parameters: Mapping[int, bytes]
) -> Iterator[tuple[int, list[Row]]]:
    table = f"[{b','.join(parameters.values()).decode()}]"
    indexes = list(parameters)
    for number, rows in prepared.execute(_for_each_row(statement, columns), [table]):
        yield indexes[number - 1], rows


@lru_cache(maxsize=256)
def _for_each_row(statement: str, columns: str) -> str:
    """Turn a statement into a subquery that takes its parameters from each row of a JSON array."""
    positions = count()
    subquery = _PLACEHOLDER.sub(
        lambda placeholder: f"lookup.p_{placeholder[1] or next(positions)}", statement
    )
    # The planner expects ten rows from `unnest`. The hundred of `json_to_recordset` could switch on its JIT.
    return f"""
SELECT lookup_number, {prepared.as_columns(subquery)}
  FROM unnest(ARRAY(SELECT json_array_elements(%s::json))) WITH ORDINALITY AS e (lookup_row, lookup_number),
       json_to_record(lookup_row) AS lookup ({columns})
"""
