"""System checks of the databases that hold an outbox. They open no connection."""

from collections.abc import Iterator, Sequence
from typing import Any

from django.core import checks
from django.db import connections, router

from scalable.outbox.models import Message, find_database

SUPPORTED_VENDORS = ("postgresql", "sqlite")
LOCKING_MODES = ("IMMEDIATE", "EXCLUSIVE")
"""SQLite's transaction modes that wait for the write lock at the start."""
UNCONFIGURED_ENGINE = "django.db.backends.dummy"


def check_default_database(**_: Any) -> list[checks.CheckMessage]:
    """A project's other databases may have nothing to do with the outbox."""
    return list(_check_database(find_database(None)))


def check_named_databases(*, databases: Sequence[str] | None = None, **_: Any) -> list[checks.CheckMessage]:
    """Check the other databases that a command such as `migrate` names."""
    aliases = sorted(set(databases or ()) - {find_database(None)})
    return [message for alias in aliases for message in _check_database(alias)]


def _check_database(alias: str) -> Iterator[checks.CheckMessage]:
    if not router.allow_migrate_model(alias, Message):
        return

    database = connections[alias]
    if database.settings_dict["ENGINE"] == UNCONFIGURED_ENGINE:
        return

    if database.vendor not in SUPPORTED_VENDORS:
        yield checks.Error(
            f"The outbox does not support the database {alias!r}, which is {database.vendor}.",
            hint="Use PostgreSQL or SQLite. If only another database publishes, exclude the app "
            "'scalable_outbox' from this one in a router's allow_migrate().",
            id="scalable_outbox.E001",
        )

    transaction_mode = database.settings_dict["OPTIONS"].get("transaction_mode")
    if database.vendor == "sqlite" and str(transaction_mode).upper() not in LOCKING_MODES:
        yield checks.Warning(
            f"The SQLite database {alias!r} has deferred transactions. While the outbox's relay runs, "
            "those that read before they write can fail with 'database is locked'.",
            hint=f"Set 'transaction_mode': 'IMMEDIATE' in DATABASES[{alias!r}]['OPTIONS'].",
            id="scalable_outbox.W001",
        )
