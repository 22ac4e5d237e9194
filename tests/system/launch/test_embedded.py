"""Authentication, persistence and file placement of the embedded servers."""

import os
import stat
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import urlsplit

import psycopg
import pytest
import redis

from launch import programs
from launch.embedded import embedded_postgres, embedded_valkey, placement, remove_postgres
from launch.processes.logs import RotatingLog
from launch.processes.process import LaunchError, ManagedProcess, ProcessSpec

pytestmark = pytest.mark.slow

as_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root runs PostgreSQL as another account")


@pytest.fixture
def private_dir(tmp_path: Path) -> Iterator[Path]:
    """A directory that only its owner can access."""
    folder = tmp_path / "closed"
    folder.mkdir(mode=0o700)
    yield folder
    remove_postgres(directory=folder / "postgres")


def running(spec: ProcessSpec, folder: Path) -> ManagedProcess:
    return ManagedProcess(spec, log=RotatingLog(folder / f"{spec.name}.log", name=spec.name))


def test_postgres_persists_data_and_requires_password(private_dir: Path) -> None:
    first = embedded_postgres(directory=private_dir / "postgres", durable=False)
    with running(first.spec, private_dir), psycopg.connect(first.url) as connection:
        connection.execute("create table kept as select 42 as value")
    second = embedded_postgres(directory=private_dir / "postgres", durable=False)
    with running(second.spec, private_dir):
        with psycopg.connect(second.url) as connection:
            assert connection.execute("select value from kept").fetchone() == (42,)
        with pytest.raises(psycopg.OperationalError, match="password authentication failed"):
            psycopg.connect(second.url, password="wrong")
    assert stat.S_IMODE((private_dir / "postgres" / "password").stat().st_mode) == 0o600


ODD_NAMES = [
    "a space",
    'a "quote"',
    "an 'apostrophe'",
    "a back\\slash",
    "é",
    "100% $HOME #1",
    "d[1]",
    "*?{a,b}",
    "a\\[b",
]


@pytest.mark.nightly
@pytest.mark.parametrize("name", ODD_NAMES)
def test_directory_name_may_contain_special_characters(tmp_path: Path, name: str) -> None:
    directory = tmp_path / name
    servers = (
        embedded_postgres(directory=directory / "postgres", durable=False),
        embedded_valkey(directory=directory / "valkey"),
    )
    database, queue = servers
    with running(database.spec, tmp_path), psycopg.connect(database.url) as connection:
        assert connection.execute("select 1").fetchone() == (1,)
    with running(queue.spec, tmp_path), redis.Redis.from_url(queue.url) as client:
        assert client.set("kept", 1)
        assert client.config_get("dir")["dir"] == str(directory / "valkey")
    remove_postgres(directory=directory / "postgres")


def test_directory_permissions_are_unchanged(private_dir: Path) -> None:
    embedded_postgres(directory=private_dir / "postgres", durable=False)
    assert stat.S_IMODE(private_dir.stat().st_mode) == 0o700


@as_root
def test_world_writable_state_home_is_rejected(
    monkeypatch: pytest.MonkeyPatch, private_dir: Path, tmp_path: Path
) -> None:
    trap = tmp_path / "trap"
    trap.mkdir()
    trap.chmod(0o777)
    monkeypatch.setattr(programs, "STATE_HOME", trap)
    with pytest.raises(LaunchError, match="writable only by root"):
        embedded_postgres(directory=private_dir / "postgres", durable=False)


@pytest.mark.nightly
def test_interrupted_initdb_is_retried(private_dir: Path) -> None:
    account = placement.server_account()
    home = placement.cluster_home(private_dir / "postgres", account)
    (home / "data.new").mkdir()
    (home / "data.new" / "half").write_text("of a cluster")
    service = embedded_postgres(directory=private_dir / "postgres", durable=False)
    with running(service.spec, private_dir), psycopg.connect(service.url) as connection:
        assert connection.execute("show server_encoding").fetchone() == ("UTF8",)


def test_valkey_persists_data_and_requires_password(private_dir: Path) -> None:
    for expected in (None, b"kept"):
        service = embedded_valkey(directory=private_dir / "valkey")
        with running(service.spec, private_dir), redis.Redis.from_url(service.url) as client:
            assert client.get("key") == expected
            client.set("key", "kept")
            anonymous = redis.Redis(port=urlsplit(service.url).port or 0)
            with anonymous, pytest.raises(redis.AuthenticationError):
                anonymous.ping()


def test_unknown_user_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("os.geteuid", lambda: 4_123_456_789)
    with pytest.raises(LaunchError, match="cannot run as unknown user"):
        placement.server_account()
