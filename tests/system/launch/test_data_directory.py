"""Errors for unusable data directories."""

from pathlib import Path

import pytest

from launch.data_directory import DataDirectory
from launch.processes.process import LaunchError


@pytest.mark.nightly
def test_unusable_directory_is_reported_with_hint(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("no folder")
    with pytest.raises(LaunchError, match=r"file/data cannot be used \(Not a directory\)") as caught:
        DataDirectory(tmp_path / "file" / "data").acquire(print)
    assert "--data-dir" in caught.value.hint
