"""A warning about a secret's file gives only advice that its reader can follow."""

import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from scalable.wire.secret_files import describe_exposure


@pytest.fixture
def exposed_file(tmp_path: Path) -> Path:
    path = tmp_path / "token"
    path.touch()
    path.chmod(0o440)
    assert describe_exposure(path)
    return path


def test_file_of_another_user_gets_no_warning(exposed_file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: exposed_file.stat().st_uid + 1)
    assert describe_exposure(exposed_file) is None


def test_read_only_volume_gets_no_warning(exposed_file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "statvfs", lambda _: SimpleNamespace(f_flag=os.ST_RDONLY))
    assert describe_exposure(exposed_file) is None
