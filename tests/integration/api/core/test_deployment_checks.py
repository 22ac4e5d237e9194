"""The checks that `manage.py check --deploy` runs."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from django.core.checks import registry
from pytest_django.fixtures import Settings

from launch.embedded.service import get_or_create_secret
from scalable import checks
from tests.support.paths import ROOT

PRODUCTION = {
    "SCALABLE_NODE_URL": "https://topics.example.com",
    "SCALABLE_SECRET_KEY": "Zk3vQ8" * 12,
    "SCALABLE_TOKEN_SECRET": "t0Ps3cr" * 10,
}


def check_deployment(**environment: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "manage.py", "check", "--deploy", "--fail-level", "WARNING"],
        cwd=ROOT,
        env={"PATH": os.environ["PATH"], "DJANGO_SETTINGS_MODULE": "scalable.settings", **environment},
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )


@pytest.mark.nightly
def test_production_settings_pass_the_deployment_check(tmp_path: Path) -> None:
    files = {name: tmp_path / name for name in ("SCALABLE_SECRET_KEY", "SCALABLE_TOKEN_SECRET")}
    for file in files.values():
        get_or_create_secret(file)
    environment = {name: value for name, value in PRODUCTION.items() if name not in files}
    checked = check_deployment(**environment, **{f"{name}_FILE": str(file) for name, file in files.items()})
    assert checked.returncode == 0, checked.stderr
    assert "no issues" in checked.stdout


def test_deployment_check_reports_missing_settings(settings: Settings) -> None:
    settings.SCALABLE_SECRET_KEY_CONFIGURED = settings.SCALABLE_TOKEN_SECRET_CONFIGURED = False
    settings.SCALABLE_NODE_URL = "http://topics.example.com"
    found = [*checks.check_secrets(None), *checks.check_encryption(None)]
    assert [each.id for each in found] == ["scalable.W001", "scalable.W002", "scalable.W003"]
    registered = registry.registry.get_checks(include_deployment_checks=True)
    assert {checks.check_secrets, checks.check_encryption} <= set(registered)


@pytest.mark.nightly
@pytest.mark.slow
def test_world_readable_secret_file_gets_a_warning(tmp_path: Path) -> None:
    secret = tmp_path / "secret"
    secret.write_text(PRODUCTION["SCALABLE_SECRET_KEY"] + "\n")
    environment = {name: value for name, value in PRODUCTION.items() if name != "SCALABLE_SECRET_KEY"}
    secret.chmod(0o644)
    checked = check_deployment(**environment, SCALABLE_SECRET_KEY_FILE=str(secret))
    assert checked.returncode != 0
    assert f"chmod 600 {secret}" in checked.stderr


@pytest.mark.parametrize(
    ("host", "options", "valkey_url", "expected"),
    [
        ("db.example", {}, "redis://cache.example", ["scalable.W007", "scalable.W008"]),
        ("127.0.0.1,db.example", {"sslmode": "require"}, "redis://[::1]", ["scalable.W007"]),
        ("db.example", {"sslmode": "verify-full"}, "rediss://cache.example", []),
        ("/run/postgresql", {}, "unix:///run/valkey.sock", []),
    ],
)
def test_deployment_check_reports_unverified_servers(
    settings: Settings, monkeypatch: pytest.MonkeyPatch, host, options, valkey_url, expected
) -> None:
    settings.SCALABLE_REDIS_URL = valkey_url
    with monkeypatch.context() as patch:
        patch.setitem(settings.DATABASES, "default", {"HOST": host, "OPTIONS": options})
        found = checks.check_server_connections(None)

    assert [warning.id for warning in found] == expected
