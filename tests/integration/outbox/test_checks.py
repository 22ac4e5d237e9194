"""The outbox's system checks, in projects with their own settings."""

import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.support.paths import ROOT
from tests.support.waiting import TIMEOUT_SECONDS

pytestmark = pytest.mark.slow

SQLITE = {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.sqlite3"}
IMMEDIATE_SQLITE = {**SQLITE, "OPTIONS": {"transaction_mode": "IMMEDIATE"}}
POSTGRESQL = {"ENGINE": "django.db.backends.postgresql", "NAME": "shop", "HOST": "127.0.0.1", "PORT": 1}
MYSQL = {"ENGINE": "mysql_backend", "NAME": "legacy.sqlite3"}
MYSQL_BACKEND = """
from django.db.backends.sqlite3 import base

class DatabaseWrapper(base.DatabaseWrapper):
    vendor = "mysql"
"""
"""Django's own backend would need a driver and a server."""
ROUTER = """
class OnlyShop:
    def allow_migrate(self, database, app_label, **hints):
        return database == "shop"

DATABASE_ROUTERS = [OnlyShop()]
"""
READ_THEN_PUBLISH = """
import sqlite3
from contextlib import suppress
from django.core.management import call_command
from django.db import transaction
from scalable import outbox

call_command("migrate")
with transaction.atomic():
    outbox.status()
    relay = sqlite3.connect("shop.sqlite3", timeout=0)
    with suppress(sqlite3.OperationalError):  # A real relay would wait.
        relay.execute("DELETE FROM scalable_outbox_topic")
    outbox.publish("orders", "ada", "lamp")
"""


def manage(directory: Path, databases: dict[str, Any], *arguments: str, extra: str = "") -> tuple[int, str]:
    """Run a command in a new project, and return its exit status and its standard error."""
    (directory / "mysql_backend").mkdir(exist_ok=True)
    (directory / "mysql_backend/base.py").write_text(MYSQL_BACKEND)
    settings = f"INSTALLED_APPS = ['scalable.outbox']\nDATABASES = {databases!r}\n{extra}"
    (directory / "shop_settings.py").write_text(settings)

    process = subprocess.run(
        [sys.executable, "-B", "-m", "django", *arguments, "--settings", "shop_settings"],
        cwd=directory,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        timeout=TIMEOUT_SECONDS,
        check=False,
    )
    return process.returncode, process.stderr


@pytest.mark.nightly
@pytest.mark.parametrize("alias", ["default", "legacy"])
def test_migrate_refuses_unsupported_database(tmp_path: Path, alias: str) -> None:
    databases = {"default": IMMEDIATE_SQLITE, alias: MYSQL}
    status, errors = manage(tmp_path, databases, "migrate", "--database", alias)
    assert status == 1
    assert f"E001) The outbox does not support the database '{alias}', which is mysql." in errors


@pytest.mark.nightly
def test_databases_without_outbox_are_ignored(tmp_path: Path) -> None:
    assert manage(tmp_path, {"default": POSTGRESQL, "legacy": MYSQL, "cache": SQLITE}, "check") == (0, "")
    assert manage(tmp_path, {"default": MYSQL, "shop": POSTGRESQL}, "check", extra=ROUTER) == (0, "")


@pytest.mark.nightly
def test_following_sqlite_warning_prevents_lock_errors(tmp_path: Path) -> None:
    status, errors = manage(tmp_path, {"default": SQLITE}, "check")
    assert status == 0
    assert "scalable_outbox.W001" in errors
    assert "Set 'transaction_mode': 'IMMEDIATE' in DATABASES['default']['OPTIONS']." in errors
    _, errors = manage(tmp_path, {"default": SQLITE}, "shell", "--command", READ_THEN_PUBLISH)
    assert "OperationalError: database is locked" in errors

    advised = {"default": IMMEDIATE_SQLITE}
    assert manage(tmp_path, advised, "check") == (0, "")
    assert manage(tmp_path, advised, "shell", "--command", READ_THEN_PUBLISH) == (0, "")
