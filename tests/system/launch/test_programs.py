"""Installation of conda-forge programs. These tests download a small package."""

import os
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from launch import programs
from launch.ports import free_port
from launch.processes.process import LaunchError

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def empty_home(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[None]:
    monkeypatch.setattr(programs, "STATE_HOME", tmp_path / "state")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "a cache"))
    previous = os.umask(0o077)
    yield
    os.umask(previous)


def install() -> Path:
    return programs.install("bzip2", "bzip2==1.0.8", alternative="use gzip")


def disconnect(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("HTTPS_PROXY", "https_proxy"):
        monkeypatch.setenv(name, f"http://127.0.0.1:{free_port()}")
    for name in ("NO_PROXY", "no_proxy"):
        monkeypatch.delenv(name, raising=False)


def test_concurrent_callers_share_one_installation_that_works_offline(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    def use(_: int) -> Path:
        prefix = install()
        subprocess.run([prefix / "bin" / "bzip2", "--help"], check=True, capture_output=True)
        return prefix

    with ThreadPoolExecutor(3) as pool:
        (prefix,) = set(pool.map(use, range(3)))
    assert capfd.readouterr().err.count("downloading") == 1
    disconnect(monkeypatch)
    assert use(0) == prefix


@pytest.mark.skipif(os.geteuid() != 0, reason="only root runs a program as another account")
def test_other_accounts_can_run_what_root_installs() -> None:
    program = install() / "bin" / "bzip2"
    paths = [path for path in (program, *program.parents) if path.is_relative_to(programs.STATE_HOME)]
    assert {path.stat().st_mode & 0o007 for path in paths} == {0o005}


def test_other_accounts_cannot_change_an_installed_program() -> None:
    prefix = install()
    paths = [path for path in (prefix, *prefix.rglob("*")) if not path.is_symlink()]
    assert [path for path in paths if path.stat().st_mode & 0o022] == []


def test_cache_folder_is_not_left_writable_by_others(monkeypatch: pytest.MonkeyPatch) -> None:
    user = os.geteuid() or 1_000
    monkeypatch.setattr(os, "geteuid", lambda: user)
    os.umask(0)
    programs.cache_home().mkdir(parents=True)
    home = programs.programs_home()
    assert [path.stat().st_mode & 0o777 for path in (home.parent, home)] == [0o755, 0o755]


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a folder to another account")
def test_cache_folder_of_another_user_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    programs.cache_home().mkdir(parents=True)
    os.chown(programs.cache_home(), 1_001, -1)
    monkeypatch.setattr(os, "geteuid", lambda: 1_000)
    with pytest.raises(LaunchError, match="belongs to another user"):
        install()


def test_interrupted_installation_is_replaced() -> None:
    prefix = install()
    (prefix / programs.MARKER).unlink()
    (prefix / "bin" / "bzip2").write_text("truncated")
    subprocess.run([install() / "bin" / "bzip2", "--help"], check=True, capture_output=True)


def test_failed_download_has_a_remedy_and_is_retried(monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as offline:
        disconnect(offline)
        with pytest.raises(LaunchError, match=r"could not install bzip2==1\.0\.8 from conda-forge") as raised:
            install()
    assert "HTTPS_PROXY" in raised.value.hint
    assert raised.value.hint.endswith("or use gzip")
    assert (install() / "bin" / "bzip2").exists()
