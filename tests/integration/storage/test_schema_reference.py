"""The reference of the storage schema describes the tables that the migrations create."""

import re
from typing import Any, NamedTuple

import pytest
from django.apps import apps
from django.db import connection, transaction

from tests.support.paths import ROOT

pytestmark = [pytest.mark.core, pytest.mark.django_db]

DEFINITIONS = ROOT / "docs/reference/storage-schema.sql"
PAGE = ROOT / "docs/reference/storage-schema.md"
ARROW = re.compile(r"^ +(\w+) (-->|-\.->)\|(\w+)\| (\w+)", re.MULTILINE)
FURTHER_PAYLOAD_TABLE = re.compile(r"segment_payload_[1-9]\d*")

TABLES = """
SELECT relname FROM pg_class WHERE relnamespace = current_schema()::regnamespace AND relkind IN ('r', 'p')
"""
# One line of text per fact. The names have no schema, because the search path finds them.
FACTS = """
WITH tables AS (SELECT * FROM pg_class WHERE oid = ANY (%(tables)s::regclass[]))
SELECT concat_ws(' ', 'table', t.relname, t.relkind, t.relpersistence, t.reloptions,
                 'toast ' || toast.reloptions::text, pg_get_partkeydef(t.oid))
  FROM tables t LEFT JOIN pg_class toast ON toast.oid = t.reltoastrelid
UNION ALL
SELECT concat_ws(' ', 'column', relname, row_number() OVER (PARTITION BY relname ORDER BY attnum), attname,
                 format_type(atttypid, atttypmod), CASE WHEN attnotnull THEN 'not null' END,
                 'default ' || pg_get_expr(adbin, adrelid), 'identity ' || nullif(attidentity::text, ''),
                 'storage', attstorage, 'collation', attcollation::regcollation, attoptions)
  FROM tables JOIN pg_attribute ON attrelid = tables.oid AND attnum > 0 AND NOT attisdropped
  LEFT JOIN pg_attrdef ON (adrelid, adnum) = (attrelid, attnum)
UNION ALL
SELECT concat_ws(' ', 'constraint', relname, conname, pg_get_constraintdef(c.oid))
  FROM tables JOIN pg_constraint c ON conrelid = tables.oid AND contype NOT IN ('n', 't')
UNION ALL
SELECT pg_get_indexdef(indexrelid, 0, true) FROM tables JOIN pg_index ON indrelid = tables.oid
UNION ALL
SELECT concat_ws(' ', 'sequence', s.relname, 'start', seqstart, 'increment', seqincrement, 'cache', seqcache,
                 'owned by ' || refobjid::regclass)
  FROM pg_sequence JOIN pg_class s ON s.oid = seqrelid
  LEFT JOIN pg_depend ON classid = 'pg_class'::regclass AND objid = s.oid AND deptype IN ('a', 'i')
 WHERE s.relnamespace = current_schema()::regnamespace
   AND (refobjid IS NULL OR refobjid IN (SELECT oid FROM tables))
"""
FOREIGN_KEYS = """
SELECT conrelid::regclass::text, attname, confrelid::regclass::text
  FROM pg_constraint JOIN pg_attribute ON attrelid = conrelid AND attnum = ANY (conkey)
 WHERE contype = 'f' AND conrelid = ANY (%(tables)s::regclass[])
"""
# The pairs in which a column, or each of its elements, has the type of a table's primary key.
POSSIBLE_REFERENCES = """
SELECT source.attrelid::regclass::text, source.attname, conrelid::regclass::text
  FROM pg_constraint JOIN pg_attribute key ON key.attrelid = conrelid AND conkey = ARRAY[key.attnum]
  JOIN pg_type ON pg_type.oid = key.atttypid
  JOIN pg_attribute source ON source.atttypid IN (pg_type.oid, typarray)
 WHERE contype = 'p' AND connamespace = current_schema()::regnamespace
   AND source.attrelid = ANY (%(tables)s::regclass[])
"""


class Reference(NamedTuple):
    table: str
    column: str
    referenced_table: str


def query(statement: str, **values: Any) -> list[tuple[Any, ...]]:
    with connection.cursor() as cursor:
        cursor.execute(statement, values)
        return list(cursor.fetchall())


def list_tables_without_model() -> list[str]:
    django_tables = {model._meta.db_table for model in apps.get_models(include_auto_created=True)}
    django_tables.add("django_migrations")
    return [name for (name,) in query(TABLES) if name not in django_tables]


def describe_current_schema() -> set[str]:
    return {fact for (fact,) in query(FACTS, tables=list_tables_without_model())}


def describe_reference() -> set[str]:
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("CREATE SCHEMA reference")
        # The migrated schema stays on the path, for the foreign keys to the tables of models.
        cursor.execute("SELECT set_config('search_path', 'reference, ' || current_schema(), true)")
        cursor.execute(DEFINITIONS.read_text())

        facts = describe_current_schema()
        transaction.set_rollback(True)
    return facts


def query_references(statement: str) -> set[Reference]:
    return {Reference(*row) for row in query(statement, tables=list_tables_without_model())}


def read_arrows(style: str) -> set[Reference]:
    arrows = ARROW.findall(PAGE.read_text())
    return {Reference(table, column, target) for table, arrow, column, target in arrows if arrow == style}


def test_definitions_match_migrated_database() -> None:
    documented = describe_reference()
    migrated = describe_current_schema()

    differences = [f"Only in the database: {fact}" for fact in sorted(migrated - documented)]
    differences += [f"Only in the reference: {fact}" for fact in sorted(documented - migrated)]
    assert migrated
    assert not differences, "\n".join([f"Update {DEFINITIONS.relative_to(ROOT)}.", *differences])


def test_diagrams_show_every_table() -> None:
    arrows = read_arrows("-->") | read_arrows("-.->")
    shown = {arrow.table for arrow in arrows} | {arrow.referenced_table for arrow in arrows}

    tables = {name for name in list_tables_without_model() if not FURTHER_PAYLOAD_TABLE.fullmatch(name)}
    assert tables - shown == set()


def test_solid_arrows_are_the_foreign_keys() -> None:
    assert read_arrows("-->") == query_references(FOREIGN_KEYS)


def test_dotted_arrows_lead_from_a_column_to_a_key_of_its_type() -> None:
    without_foreign_key = query_references(POSSIBLE_REFERENCES) - query_references(FOREIGN_KEYS)
    assert read_arrows("-.->") - without_foreign_key == set()
