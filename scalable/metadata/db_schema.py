"""Claim a schema, and install the SQL functions and triggers in it.

The `.sql` files hold the current definition of each function and trigger. To change one, edit its file and
run `manage.py migrate`, which replaces all of them if the files have changed. Tables, indexes and data
belong in migrations. Migrations run before the installation, so they must not call these functions.
docs/reference/storage-schema.sql describes the tables that have no model.
"""

import hashlib
import re
from collections.abc import Collection
from pathlib import Path
from typing import NamedTuple

from django.db import transaction
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.utils import CursorWrapper
from django.db.migrations.recorder import MigrationRecorder

from scalable.domain.versions import OLDEST_COMPATIBLE_VERSION, VERSION, is_older

_PACKAGE = Path(__file__).parents[1]
SQL_FILES = (
    _PACKAGE / "models/sql/triggers.sql",
    _PACKAGE / "storage/postgres/sql/visibility.sql",
    _PACKAGE / "storage/postgres/sql/targets.sql",
    _PACKAGE / "storage/postgres/sql/pulsar.sql",
    _PACKAGE / "storage/postgres/sql/payloads.sql",
    _PACKAGE / "storage/postgres/sql/schemas.sql",
    _PACKAGE / "storage/postgres/sql/log.sql",
    _PACKAGE / "storage/postgres/sql/stamps.sql",
    _PACKAGE / "storage/postgres/sql/deduplication.sql",
    _PACKAGE / "storage/postgres/sql/append.sql",
    _PACKAGE / "storage/postgres/sql/optimistic.sql",
    _PACKAGE / "storage/postgres/sql/cursors.sql",
    _PACKAGE / "storage/postgres/sql/key_ranges.sql",
    _PACKAGE / "storage/postgres/sql/pending.sql",
    _PACKAGE / "storage/postgres/sql/commit_order.sql",
    _PACKAGE / "storage/postgres/sql/queue.sql",
    _PACKAGE / "storage/postgres/sql/queue_jobs.sql",
    _PACKAGE / "storage/postgres/sql/clock.sql",
    _PACKAGE / "storage/postgres/sql/trim.sql",
    _PACKAGE / "storage/postgres/sql/trim_preview.sql",
    _PACKAGE / "storage/postgres/sql/reservations.sql",
    _PACKAGE / "storage/postgres/sql/revoked_claims.sql",
    _PACKAGE / "storage/postgres/sql/transactions.sql",
    _PACKAGE / "storage/postgres/sql/progress.sql",
    _PACKAGE / "storage/postgres/sql/replication.sql",
    _PACKAGE / "storage/postgres/sql/stats.sql",
    _PACKAGE / "storage/postgres/sql/quotas.sql",
    _PACKAGE / "storage/postgres/sql/poll.sql",
    _PACKAGE / "models/sql/timelines.sql",
    _PACKAGE / "models/sql/idempotency.sql",
    _PACKAGE / "models/sql/controller.sql",
    _PACKAGE / "models/sql/layouts.sql",
    _PACKAGE / "models/sql/pending_floors.sql",
)

_INSTALL_LOCK = 0x5CA1AB1E
_COMMENT_PREFIX = "scalable-topics "
_FUNCTION = re.compile(r"^CREATE FUNCTION (\w+)(\(.*?)\s(?:LANGUAGE|RETURN|AS)\s", re.MULTILINE | re.DOTALL)
_TRIGGER = re.compile(
    r"^CREATE (?:CONSTRAINT )?TRIGGER (?P<name>\w+)[^;]*?\sON (?P<table>\w+)"
    r"[^;]*EXECUTE FUNCTION (?P<function>\w+)[^;]*;",
    re.MULTILINE,
)
_INSTALLED = """
SELECT proname, obj_description(pg_proc.oid, 'pg_proc')
  FROM pg_proc JOIN pg_namespace ON pg_namespace.oid = pronamespace
 WHERE nspname = current_schema()
   AND (proname = ANY(%s) OR starts_with(obj_description(pg_proc.oid, 'pg_proc'), %s))
"""
_CLAIM = "Scalable Topics"
"""The comment on `django_migrations`. It identifies a first migration that stopped before our own tables."""
_TABLES = """
SELECT relname, obj_description(oid, 'pg_class') FROM pg_class
 WHERE relnamespace = quote_ident(current_schema())::regnamespace AND relkind IN ('r', 'p')
   AND oid NOT IN (SELECT objid FROM pg_depend WHERE classid = 'pg_class'::regclass AND deptype = 'e')
"""
_OTHER_INSTALLATION = """
SELECT relnamespace::regnamespace::text FROM pg_class
 WHERE relname = 'scalable_topic' AND pg_table_is_visible(oid)
"""
_REMEDY = """\
Nothing has been changed. Point DATABASE_URL at an empty database. Alternatively, run `CREATE SCHEMA topics`
and add `?options=-c%20search_path%3Dtopics` to DATABASE_URL."""


class _Label(NamedTuple):
    """The comment of an installed function: its version, and checksums of the files and its declaration."""

    source: str = ""
    version: str = ""
    declaration: str = ""


class SchemaUnusable(Exception):
    """The session's schema cannot hold an installation. The message gives the remedy."""


def find_encoding_problem(connection: BaseDatabaseWrapper) -> str | None:
    """Describe the problem and its remedy, unless the database can store any text."""
    connection.ensure_connection()
    encoding = connection.connection.info.parameter_status("server_encoding")
    if encoding == "UTF8":
        return None
    return (
        f"The database has the encoding {encoding}, in which text outside ASCII can fail."
        " Use a database that was created with ENCODING 'UTF8' TEMPLATE template0."
    )


def check_schema(connection: BaseDatabaseWrapper) -> bool:
    """Return whether the session's schema is empty. Raise SchemaUnusable unless it is empty or ours."""
    with connection.cursor() as cursor:
        cursor.execute("SELECT current_schema(), current_setting('search_path')")
        schema, search_path = cursor.fetchone()
        if schema is None:
            raise SchemaUnusable(
                f"The search path ({search_path}) has no schema that exists and that this role may use."
                " Create the schema, or correct the options of DATABASE_URL."
            )

        cursor.execute(_TABLES)
        tables = dict(cursor.fetchall())
        if "django_migrations" in tables:
            cursor.execute("SELECT FROM django_migrations WHERE app = 'scalable' LIMIT 1")
            if cursor.rowcount or tables["django_migrations"] == _CLAIM:
                return False
        if tables:
            raise SchemaUnusable(
                f"The schema {schema} belongs to another application: it has tables such as {min(tables)}."
                f" Sharing it could give that application's users access to the topics.\n{_REMEDY}"
            )

        cursor.execute(_OTHER_INSTALLATION)
        if other_installation := cursor.fetchone():
            (other_schema,) = other_installation
            raise SchemaUnusable(
                f"The search path ({search_path}) starts with the empty schema {schema}, but {other_schema}"
                " has an installation. Keep only the schema that you want to use in the search path."
            )

        if problem := find_encoding_problem(connection):
            raise SchemaUnusable(problem)

    return True


def claim_schema(connection: BaseDatabaseWrapper) -> None:
    """Create the migration history, which also hides that of another application on the search path."""
    with connection.schema_editor() as editor:
        editor.create_model(MigrationRecorder.Migration)
        editor.execute(f"COMMENT ON TABLE django_migrations IS '{_CLAIM}'")


def read_source() -> str:
    return "\n".join(path.read_text() for path in SQL_FILES)


def list_signatures(source: str) -> dict[str, str]:
    """Return the arguments and the result type of each function, by name."""
    source_without_comments = re.sub("--.*", "", source)
    functions = _FUNCTION.findall(source_without_comments)
    return {name: " ".join(signature.split()) for name, signature in functions}


def install_functions(connection: BaseDatabaseWrapper) -> bool:
    """Atomically replace the functions and triggers if they are out of date. Return whether they were."""
    source = read_source()
    labels = _build_labels(source)

    with transaction.atomic(using=connection.alias), connection.cursor() as cursor:
        cursor.execute("SELECT pg_advisory_xact_lock(%s)", [_INSTALL_LOCK])
        installed_labels = _read_installed_labels(cursor, labels)
        if installed_labels == labels:
            return False

        # Running processes may be calling the functions, so replace them in place wherever that is possible.
        for name, installed_label in installed_labels.items():
            is_replaceable = name in labels and installed_label.declaration == labels[name].declaration
            if not is_replaceable:
                # CASCADE also drops the function's triggers.
                cursor.execute(f"DROP FUNCTION {connection.ops.quote_name(name)} CASCADE")

        # Creating a trigger would lock its table.
        source = _remove_existing_triggers(cursor, source)
        cursor.execute(re.sub("^CREATE FUNCTION", "CREATE OR REPLACE FUNCTION", source, flags=re.MULTILINE))

        for name, label in labels.items():
            cursor.execute(f"COMMENT ON FUNCTION {name} IS '{_COMMENT_PREFIX}{' '.join(label)}'")
        cursor.execute("SELECT scalable_current_timeline()")

    return True


def _read_installed_labels(cursor: CursorWrapper, current_names: Collection[str]) -> dict[str, _Label]:
    """Return the labels of our functions in the database, except for those that an earlier version needs."""
    cursor.execute(_INSTALLED, [list(current_names), _COMMENT_PREFIX])

    labels = {}
    for name, comment in cursor.fetchall():
        words_after_prefix = (comment or "").split()[1:4]
        label = _Label(*words_after_prefix)
        if name in current_names or not _is_in_use(label):
            labels[name] = label
    return labels


def _remove_existing_triggers(cursor: CursorWrapper, source: str) -> str:
    """Return `source` without the definitions of the triggers that the database already has."""
    cursor.execute("SELECT tgname, tgrelid::regclass::text FROM pg_trigger")
    existing_triggers = set(cursor.fetchall())

    def keep_if_new(trigger: re.Match[str]) -> str:
        return "" if trigger.group("name", "table") in existing_triggers else trigger[0]

    return _TRIGGER.sub(keep_if_new, source)


def _build_labels(source: str) -> dict[str, _Label]:
    checksum = _checksum(source)

    # A trigger counts as part of its function's declaration, so that a changed trigger is dropped with it.
    declarations = list_signatures(source)
    for trigger in _TRIGGER.finditer(source):
        declarations[trigger["function"]] += trigger[0]

    return {name: _Label(checksum, VERSION, _checksum(text)) for name, text in declarations.items()}


def _is_in_use(removed: _Label) -> bool:
    """Return whether a compatible earlier version may still call a function that this one has removed."""
    return is_older(removed.version, VERSION) and not is_older(removed.version, OLDEST_COMPATIBLE_VERSION)


def _checksum(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()
