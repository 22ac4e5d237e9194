"""Install the SQL functions and triggers.

The `.sql` files hold the current definition of each function and trigger. To change one, edit its file and
run `manage.py migrate`, which reinstalls all of them if the files have changed. Tables, indexes and data
belong in migrations. Migrations run before the installation, so they must not call these functions.
"""

import hashlib
import re
from pathlib import Path

from django.db import transaction
from django.db.backends.base.base import BaseDatabaseWrapper

_PACKAGE = Path(__file__).parents[1]
SQL_FILES = (
    _PACKAGE / "models/sql/triggers.sql",
    _PACKAGE / "storage/postgres/sql/visibility.sql",
    _PACKAGE / "storage/postgres/sql/pulsar.sql",
    _PACKAGE / "storage/postgres/sql/log.sql",
    _PACKAGE / "storage/postgres/sql/deduplication.sql",
    _PACKAGE / "storage/postgres/sql/append.sql",
    _PACKAGE / "storage/postgres/sql/cursors.sql",
    _PACKAGE / "storage/postgres/sql/queue.sql",
    _PACKAGE / "storage/postgres/sql/trim.sql",
    _PACKAGE / "storage/postgres/sql/holds.sql",
    _PACKAGE / "storage/postgres/sql/transactions.sql",
    _PACKAGE / "storage/postgres/sql/progress.sql",
    _PACKAGE / "models/sql/timelines.sql",
)

_INSTALL_LOCK = 0x5CA1AB1E
# Each installed function has a comment with this prefix and the checksum of the files.
_COMMENT_PREFIX = "scalable-topics "
_INSTALLED = """
SELECT proname, obj_description(pg_proc.oid, 'pg_proc')
  FROM pg_proc JOIN pg_namespace ON pg_namespace.oid = pronamespace
 WHERE nspname = current_schema()
   AND (proname = ANY(%s) OR starts_with(obj_description(pg_proc.oid, 'pg_proc'), %s))
"""


def install_functions(connection: BaseDatabaseWrapper) -> bool:
    """Atomically replace the functions and triggers if they are out of date. Return whether they were."""
    source = "\n".join(path.read_text() for path in SQL_FILES)
    names = re.findall(r"^CREATE FUNCTION (\w+)", source, re.MULTILINE)
    comment = _COMMENT_PREFIX + hashlib.sha256(source.encode()).hexdigest()
    with transaction.atomic(using=connection.alias), connection.cursor() as cursor:
        cursor.execute("SELECT pg_advisory_xact_lock(%s)", [_INSTALL_LOCK])
        cursor.execute(_INSTALLED, [names, _COMMENT_PREFIX])
        installed = dict(cursor.fetchall())
        if installed == dict.fromkeys(names, comment):
            return False
        # CREATE OR REPLACE cannot change a signature or remove a function. CASCADE drops the triggers.
        for name in installed:
            cursor.execute(f"DROP FUNCTION {connection.ops.quote_name(name)} CASCADE")
        cursor.execute(source)
        for name in names:
            cursor.execute(f"COMMENT ON FUNCTION {name} IS '{comment}'")
        cursor.execute("SELECT scalable_current_timeline()")
    return True
