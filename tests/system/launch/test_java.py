"""Java discovery and the downloaded fallback."""

import subprocess
from pathlib import Path

import pytest

from launch.java import MINIMUM_VERSION, java_environment, java_version

pytestmark = pytest.mark.core

JAVA_25 = "#!/bin/sh\necho 'openjdk version \"25.0.3\" 2025-04-15' >&2\n"
JAVA_8 = "#!/bin/sh\necho 'java version \"1.8.0_301\"' >&2\n"
NO_JAVA = "#!/bin/sh\necho 'No Java runtime present, requesting install.' >&2\nexit 1\n"


def home_with(folder: Path, script: str) -> Path:
    """Make a Java home whose program is `script`."""
    program = folder / "bin" / "java"
    program.parent.mkdir(parents=True)
    program.write_text(script)
    program.chmod(0o755)
    return folder


@pytest.mark.parametrize(("script", "version"), [(JAVA_25, 25), (JAVA_8, 8), (NO_JAVA, None)])
def test_version_is_parsed_from_output(tmp_path: Path, script: str, version: int | None) -> None:
    assert java_version(str(home_with(tmp_path, script) / "bin" / "java")) == version


def test_missing_program_has_no_version(tmp_path: Path) -> None:
    assert java_version(str(tmp_path / "java")) is None


def test_system_java_is_preferred(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    home = home_with(tmp_path, JAVA_25)
    monkeypatch.setenv("JAVA_HOME", str(home))
    assert java_environment() == {"JAVA_HOME": str(home)}


@pytest.mark.nightly
@pytest.mark.parametrize("script", [JAVA_8, NO_JAVA])
def test_downloaded_java_is_the_fallback(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, script: str
) -> None:
    home = home_with(tmp_path, script)
    monkeypatch.setenv("JAVA_HOME", str(home))
    monkeypatch.setenv("PATH", str(home / "bin"))
    program = Path(java_environment()["JAVA_HOME"], "bin", "java")
    assert (java_version(str(program)) or 0) >= MINIMUM_VERSION
    modules = subprocess.check_output([program, "--list-modules"], text=True)
    assert "jdk.incubator.vector" in modules  # Spark does not start without it.
