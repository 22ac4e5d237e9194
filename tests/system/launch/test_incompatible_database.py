"""`./run up` stops with instructions if its database cannot be upgraded."""

import subprocess
import sys
from pathlib import Path

import pytest
from django.db import connection
from django.db.migrations.recorder import MigrationRecorder

from scalable.management.commands.migrate import FIRST_MIGRATION, INCOMPATIBLE_DATABASE
from scalable.models import ServiceToken
from tests.support.children import user_environment
from tests.support.paths import ROOT


@pytest.mark.nightly
def test_older_database_is_rejected(service_environment: dict[str, str], tmp_path: Path) -> None:
    command = [sys.executable, "-m", "launch", "up", "--no-spark", "--data-dir", str(tmp_path)]
    environment = user_environment() | {
        name: service_environment[name] for name in ("DATABASE_URL", "REDIS_URL")
    }
    recorder = MigrationRecorder(connection)
    recorder.record_unapplied("scalable", FIRST_MIGRATION)
    try:
        result = subprocess.run(
            command, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=120, check=False
        )
    finally:
        recorder.record_applied("scalable", FIRST_MIGRATION)
    assert result.returncode == 1
    assert all(line in result.stderr for line in INCOMPATIBLE_DATABASE.splitlines())
    assert "Traceback" not in result.stderr
    assert not ServiceToken.objects.exists()
