"""Startup errors for unusable database and Redis URLs."""

import os
import subprocess
import sys
from pathlib import Path
from urllib.parse import urlencode, urlsplit, urlunsplit

import pytest

from launch.config import check_servers, load_settings
from launch.ports import free_port
from launch.processes.process import ROOT, LaunchError

pytestmark = pytest.mark.slow

PASSWORD = "sesame-of-one-test"


def start(folder: Path, **databases: str) -> tuple[int, str]:
    """Run the launcher and return its exit status and output."""
    result = subprocess.run(
        [sys.executable, "-m", "launch", "up", "--no-spark", "--data-dir", str(folder / "data")],
        env={**os.environ, "PYTHONPATH": str(ROOT), **databases},
        cwd=folder,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    return result.returncode, result.stdout + result.stderr


def assert_clean_error(output: str, *, setting: str, address: str) -> None:
    assert setting in output
    assert address in output
    assert "Traceback" not in output
    assert PASSWORD not in output


@pytest.mark.nightly
def test_unreachable_database_is_reported(tmp_path: Path, service_environment: dict[str, str]) -> None:
    address = f"127.0.0.1:{free_port()}"
    status, output = start(tmp_path, DATABASE_URL=f"postgresql://user:{PASSWORD}@{address}/orders")
    assert status == 1
    assert_clean_error(output, setting="DATABASE_URL", address=address)
    assert "refused" in output


@pytest.mark.nightly
def test_unreachable_redis_is_reported(tmp_path: Path, service_environment: dict[str, str]) -> None:
    address = f"127.0.0.1:{free_port()}"
    configured = {"DATABASE_URL": service_environment["DATABASE_URL"]}
    status, output = start(tmp_path, **configured, REDIS_URL=f"redis://user:{PASSWORD}@{address}/0")
    assert status == 1
    assert_clean_error(output, setting="REDIS_URL", address=address)
    assert "refused" in output


@pytest.mark.nightly
@pytest.mark.parametrize("option", ["foo=bar", "socket_timeout=abc", "retry=3"])
def test_unsupported_redis_option_is_reported(
    tmp_path: Path, service_environment: dict[str, str], option: str
) -> None:
    url = f"{service_environment['REDIS_URL']}?{option}"
    configured = {"DATABASE_URL": service_environment["DATABASE_URL"]}
    status, output = start(tmp_path, **configured, REDIS_URL=url)
    assert status == 1
    assert_clean_error(output, setting="REDIS_URL", address="127.0.0.1")


@pytest.mark.parametrize("option", ["encoding=nothing", "socket_timeout=1e400", "db=x", "protocol=9"])
def test_invalid_redis_option_value_is_reported(monkeypatch: pytest.MonkeyPatch, option: str) -> None:
    monkeypatch.delenv("DATABASE_URL")
    monkeypatch.setenv("REDIS_URL", f"redis://127.0.0.1:{free_port()}?{option}")
    with pytest.raises(LaunchError, match="REDIS_URL"):
        check_servers(load_settings())


@pytest.mark.parametrize(
    "address",
    [
        f"postgresql://user:{PASSWORD}@one..two:1/orders",
        f"postgresql://user:{PASSWORD}@{'x' * 80}:1/orders",
        f"postgresql://user:{PASSWORD}@127.0.0.1:1/orders?nothing=1",
        f"postgresql://user:{PASSWORD}@/orders?host=/nowhere",
        "postgresql:///orders?host=/nowhere&port=1&user=u",
    ],
)
def test_invalid_database_url_is_reported_without_password(
    monkeypatch: pytest.MonkeyPatch, address: str
) -> None:
    monkeypatch.setenv("DATABASE_URL", address)
    with pytest.raises(LaunchError, match="DATABASE_URL") as caught:
        check_servers(load_settings())
    assert PASSWORD not in f"{caught.value.message} {caught.value.hint}"


def test_connection_parameters_may_be_in_query_string(
    monkeypatch: pytest.MonkeyPatch, service_environment: dict[str, str]
) -> None:
    """URLs for Unix sockets use this form."""
    configured = urlsplit(service_environment["DATABASE_URL"])
    parts = {
        "host": configured.hostname,
        "port": configured.port,
        "user": configured.username,
        "password": configured.password,
    }
    options = urlencode({name: value for name, value in parts.items() if value is not None})
    monkeypatch.setenv("DATABASE_URL", f"postgresql://{configured.path}?{options}")
    check_servers(load_settings())


@pytest.mark.nightly
@pytest.mark.parametrize("name", ["", " "])
def test_empty_data_dir_is_rejected(tmp_path: Path, name: str) -> None:
    result = subprocess.run(
        [sys.executable, "-m", "launch", "up", "--data-dir", name],
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert result.returncode == 2
    assert "must not be empty" in result.stderr
    assert list(tmp_path.iterdir()) == []


@pytest.mark.nightly
def test_missing_database_is_reported(tmp_path: Path, service_environment: dict[str, str]) -> None:
    known = urlsplit(service_environment["DATABASE_URL"])
    status, output = start(tmp_path, DATABASE_URL=urlunsplit(known._replace(path="/no-such-database")))
    assert status == 1
    assert_clean_error(output, setting="DATABASE_URL", address=f"{known.hostname}:{known.port}")
    assert 'database "no-such-database" does not exist' in output
    assert not known.password or known.password not in output
