"""Installation of conda-forge programs, from a local mirror with one package."""

import hashlib
import io
import json
import os
import subprocess
import tarfile
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
import rattler

from launch import programs
from launch.ports import HOST, free_port
from launch.processes.process import LaunchError

pytestmark = pytest.mark.slow

RECORD = {"name": "hello", "version": "1.0", "build": "0", "build_number": 0, "noarch": "generic"}
ARCHIVE_NAME = "hello-1.0-0.tar.bz2"


def build_package() -> bytes:
    paths = {"paths_version": 1, "paths": [{"_path": "bin/hello", "path_type": "hardlink"}]}
    files = {
        "info/index.json": json.dumps(RECORD),
        "info/paths.json": json.dumps(paths),
        "bin/hello": "#!/bin/sh\n",
    }
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w:bz2") as archive:
        for name, text in files.items():
            member = tarfile.TarInfo(name)
            member.size, member.mode = len(text), 0o775
            archive.addfile(member, io.BytesIO(text.encode()))
    return buffer.getvalue()


class Mirror(ThreadingHTTPServer):
    """Leaves the next `stall_count` requests for the package unanswered."""

    def __init__(self) -> None:
        super().__init__((HOST, 0), MirrorHandler)
        self.stall_count = 0
        self.closing = threading.Event()
        package = build_package()
        record = {**RECORD, "size": len(package), "sha256": hashlib.sha256(package).hexdigest()}
        index = {"packages": {ARCHIVE_NAME: {**record, "timestamp": 1_700_000_000_000}}}
        self.files = {"/noarch/repodata.json": json.dumps(index).encode(), f"/noarch/{ARCHIVE_NAME}": package}


class MirrorHandler(BaseHTTPRequestHandler):
    server: Mirror

    def do_HEAD(self) -> None:
        self.send_response(HTTPStatus.OK if self.path in self.server.files else HTTPStatus.NOT_FOUND)
        self.send_header("Content-Length", str(len(self.server.files.get(self.path, b""))))
        self.end_headers()

    def do_GET(self) -> None:
        if self.path.endswith(ARCHIVE_NAME) and self.server.stall_count:
            self.server.stall_count -= 1
            self.server.closing.wait()
        else:
            self.do_HEAD()
            self.wfile.write(self.server.files.get(self.path, b""))


@pytest.fixture(autouse=True)
def mirror(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[Mirror]:
    with Mirror() as server:
        configuration = tmp_path / "configuration" / "rattler" / "config.toml"
        configuration.parent.mkdir(parents=True)
        origin = rattler.Channel(programs.CHANNEL).base_url
        configuration.write_text(f'[mirrors]\n"{origin}" = ["http://{HOST}:{server.server_port}"]\n')
        monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "configuration"))
        threading.Thread(target=server.serve_forever, args=[0.05]).start()
        yield server
        server.closing.set()
        server.shutdown()


@pytest.fixture(autouse=True)
def empty_home(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[None]:
    monkeypatch.setattr(programs, "STATE_HOME", tmp_path / "state")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "a cache"))
    previous = os.umask(0o077)
    yield
    os.umask(previous)


def install() -> Path:
    return programs.install("hello", "hello==1.0", alternative="use echo")


def disconnect(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("HTTP_PROXY", "http_proxy"):
        monkeypatch.setenv(name, f"http://127.0.0.1:{free_port()}")
    for name in ("NO_PROXY", "no_proxy"):
        monkeypatch.delenv(name, raising=False)


def test_concurrent_callers_share_one_installation_that_works_offline(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    def use(_: int) -> Path:
        prefix = install()
        subprocess.run([prefix / "bin" / "hello"], check=True, capture_output=True)
        return prefix

    with ThreadPoolExecutor(3) as pool:
        (prefix,) = set(pool.map(use, range(3)))
    assert capfd.readouterr().err.count("downloading") == 1
    disconnect(monkeypatch)
    assert use(0) == prefix


@pytest.mark.skipif(os.geteuid() != 0, reason="only root runs a program as another account")
def test_other_accounts_can_run_what_root_installs() -> None:
    program = install() / "bin" / "hello"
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
    (prefix / "bin" / "hello").write_text("truncated")
    subprocess.run([install() / "bin" / "hello"], check=True, capture_output=True)


@pytest.mark.nightly
def test_failed_download_has_a_remedy_and_is_retried(monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as offline:
        disconnect(offline)
        with pytest.raises(LaunchError, match=r"could not install hello==1\.0 from conda-forge") as raised:
            install()
    assert "HTTPS_PROXY" in raised.value.hint
    assert raised.value.hint.endswith("or use echo")
    assert (install() / "bin" / "hello").exists()


@pytest.mark.nightly
def test_stalled_download_starts_again(
    mirror: Mirror, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(programs, "SILENCE_SECONDS", (2, 10, 60))
    mirror.stall_count = 1
    subprocess.run([install() / "bin" / "hello"], check=True)
    assert "the download made no progress for 2 s" in capfd.readouterr().err


@pytest.mark.nightly
def test_download_that_always_stalls_fails(mirror: Mirror, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(programs, "SILENCE_SECONDS", (0.5, 0.5))
    mirror.stall_count = 2
    with pytest.raises(LaunchError, match="could not install") as raised:
        install()
    assert "check the network connection" in raised.value.hint
