"""The versions of the database and of the processes that use it.

The reads also work before `migrate`, when the tables or their columns may be missing.
"""

from typing import NamedTuple

from django.db import connection

from scalable.domain.versions import OLDEST_COMPATIBLE_VERSION, VERSION, is_older
from scalable.models import Release

_RUNNING = {
    "scalable_node": "SELECT url, to_jsonb(t) FROM scalable_node t WHERE heartbeat_at",
    "scalable_heartbeat": "SELECT name, to_jsonb(t) FROM scalable_heartbeat t WHERE seen_at",
}


class ReleaseRecord(NamedTuple):
    version: str
    oldest_compatible_version: str


def read_release() -> ReleaseRecord | None:
    """Return the newest version that has migrated the database."""
    newest = None
    if _has_table(Release._meta.db_table):
        for row in Release.objects.values_list("version", "oldest_compatible_version"):
            if newest is None or is_older(newest.version, row[0]):
                newest = ReleaseRecord(*row)
    return newest


def write_release() -> None:
    Release.objects.update_or_create(
        version=VERSION, defaults={"oldest_compatible_version": OLDEST_COMPATIBLE_VERSION}
    )


def delete_release() -> None:
    if _has_table(Release._meta.db_table):
        Release.objects.filter(version=VERSION).delete()


def read_running(*, within_seconds: float) -> dict[str, str]:
    """Return the versions of the nodes, workers and beat with a recent heartbeat, by name."""
    found = {}
    with connection.cursor() as cursor:
        for table, query in _RUNNING.items():
            if _has_table(table):
                cursor.execute(
                    f"SELECT name, coalesce(row ->> 'version', '')"
                    f" FROM ({query} > clock_timestamp() - make_interval(secs => %s)) AS found (name, row)",
                    [within_seconds],
                )
                found.update(cursor.fetchall())
    return found


def is_applied(migration: str) -> bool:
    if not _has_table("django_migrations"):
        return False
    with connection.cursor() as cursor:
        cursor.execute("SELECT FROM django_migrations WHERE app = 'scalable' AND name = %s", [migration])
        return bool(cursor.rowcount)


def _has_table(name: str) -> bool:
    with connection.cursor() as cursor:
        cursor.execute("SELECT to_regclass(%s) IS NOT NULL", [name])
        return bool(cursor.fetchone()[0])
