"""Check that the last release can run on the schema of this code. See docs/design/upgrades.md.

`./run check` runs this module. `python -m tools.releases --record` makes this code the last release.
"""

import argparse
import json
import os
import sys
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

import django
from django.core.management import call_command
from django.db import connection

from scalable.domain.versions import OLDEST_COMPATIBLE_VERSION, VERSION, is_older
from tools.sandbox import Sandbox

RECORD = Path(__file__).parents[1] / "scalable/migrations/last_release.json"
REMEDY = 'See "Change the schema" in .github/CONTRIBUTING.md.'
ROW_TYPE_PREFIXES = ("segment_", "transaction_", "scalable_timeline")
"""The SQL functions use the row types of these tables. A new column fails the calls that are running."""

_OWN_TABLES = """
SELECT oid, relname FROM pg_class
 WHERE relnamespace = current_schema()::regnamespace AND relkind IN ('r', 'p') AND NOT relispartition
"""
_COLUMNS = f"""
SELECT relname, attname, format_type(atttypid, atttypmod), attnotnull, atthasdef OR attidentity <> ''
  FROM ({_OWN_TABLES}) t JOIN pg_attribute ON attrelid = t.oid WHERE attnum > 0 AND NOT attisdropped
"""
_CONSTRAINTS = f"""
SELECT relname, conname, contype IN ('p', 'u'), pg_get_constraintdef(c.oid),
       ARRAY(SELECT attname::text FROM pg_attribute WHERE attrelid = t.oid AND attnum = ANY(conkey))
  FROM ({_OWN_TABLES}) t JOIN pg_constraint c ON conrelid = t.oid WHERE contype IN ('c', 'f', 'p', 'u', 'x')
UNION ALL
SELECT relname, indexrelid::regclass::text, true, pg_get_indexdef(indexrelid),
       ARRAY(SELECT attname::text FROM pg_attribute WHERE attrelid = t.oid AND attnum = ANY(indkey))
  FROM ({_OWN_TABLES}) t JOIN pg_index ON indrelid = t.oid
 WHERE indisunique AND indexrelid NOT IN (SELECT conindid FROM pg_constraint WHERE contype IN ('p', 'u'))
"""


class Column(NamedTuple):
    table: str
    type: str
    is_required: bool
    has_default: bool


class Constraint(NamedTuple):
    table: str
    is_unique: bool
    definition: str
    columns: list[str]


class Catalog(NamedTuple):
    """The columns and constraints of a schema, by `table.name`."""

    columns: dict[str, Column]
    constraints: dict[str, Constraint]


def read_catalog() -> Catalog:
    with connection.cursor() as cursor:
        cursor.execute(_COLUMNS)
        columns = {f"{table}.{name}": Column(table, *rest) for table, name, *rest in cursor.fetchall()}
        cursor.execute(_CONSTRAINTS)
        return Catalog(
            columns, {f"{table}.{name}": Constraint(table, *rest) for table, name, *rest in cursor}
        )


def compare_tables(old: Catalog, new: Catalog) -> Iterator[tuple[str, str]]:
    """Yield each column or constraint on which a statement of the old code could fail, with the reason."""
    yield from _compare_columns(old.columns, new.columns)
    yield from _check_new_columns(old.columns, new.columns)
    for name, constraint in new.constraints.items():
        columns = [f"{constraint.table}.{column}" for column in constraint.columns]
        if constraint != old.constraints.get(name) and not old.columns.keys().isdisjoint(columns):
            yield name, "is a new or changed constraint on existing columns"
    for name, constraint in old.constraints.items():
        if constraint.is_unique and name not in new.constraints:
            yield name, "is removed, but ON CONFLICT may need it"


def _compare_columns(old: Mapping[str, Column], new: Mapping[str, Column]) -> Iterator[tuple[str, str]]:
    for name, before in old.items():
        if (after := new.get(name)) is None:
            yield name, "is removed or renamed"
        elif after.type != before.type:
            yield name, f"changes from {before.type} to {after.type}"
        elif after.is_required != before.is_required:
            yield name, "becomes NOT NULL" if after.is_required else "can become NULL"
        elif before.has_default and not after.has_default:
            yield name, "loses its default"


def _check_new_columns(old: Mapping[str, Column], new: Mapping[str, Column]) -> Iterator[tuple[str, str]]:
    tables = {column.table for column in old.values()}
    for name, added in new.items():
        if name in old or added.table not in tables:
            continue
        if added.table.startswith(ROW_TYPE_PREFIXES):
            yield name, "is new, and changes a row type that the SQL functions use"
        elif added.is_required and not added.has_default:
            yield name, "is new and NOT NULL, but has no db_default"


def compare_functions(old: Mapping[str, str], new: Mapping[str, str]) -> Iterator[tuple[str, str]]:
    """Yield each function whose signature has changed. `migrate` keeps a removed one for the old code."""
    for name in old.keys() & new.keys():
        if old[name] != new[name]:
            yield name, "has other arguments or another result"


def report(problems: Mapping[str, str], *, version: str, accepted: Collection[str]) -> int:
    """Print the problems that have not been accepted, and return the exit status."""
    refused = sorted(problems.keys() - accepted)
    for name in refused:
        print(f"{name} {problems[name]}.")
    if refused:
        print(f"Version {version} could fail on this schema during a rolling upgrade. {REMEDY}")
    return 1 if refused else 0


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--record", action="store_true", help="record this code as the last release")
    options = parser.parse_args()
    os.environ.pop("DATABASE_URL", None)  # Never migrate the developer's own database.
    sandbox = Sandbox()
    try:
        os.environ.update(sandbox.environment())
        django.setup()
        return _record() if options.record else _check(sandbox)
    finally:
        sandbox.stop()


def _describe_code() -> tuple[str, dict[str, str]]:
    """Return the last migration, and the signatures of the SQL functions."""
    from scalable.metadata import schema  # These modules need `django.setup`.
    from scalable.services.versions import find_last_migration

    return find_last_migration(), schema.list_signatures(schema.read_source())


def _record() -> int:
    migration, functions = _describe_code()
    record = {"version": VERSION, "migration": migration, "accepted": {}, "functions": functions}
    RECORD.write_text(json.dumps(record, indent=2) + "\n")
    return 0


def _check(sandbox: Sandbox) -> int:
    released, (migration, functions) = json.loads(RECORD.read_text()), _describe_code()
    if is_older(released["version"], OLDEST_COMPATIBLE_VERSION):
        return 0  # The upgrade needs a full stop, so that release never runs on this schema.
    problems = dict(compare_functions(released["functions"], functions))
    if migration != released["migration"]:
        sandbox.start()
        call_command("migrate", "scalable", released["migration"], verbosity=0)
        old = read_catalog()
        call_command("migrate", "scalable", verbosity=0)
        problems.update(compare_tables(old, read_catalog()))
    return report(problems, version=released["version"], accepted=released["accepted"])


if __name__ == "__main__":
    sys.exit(main())
