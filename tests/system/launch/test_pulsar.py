"""How the launcher finds Apache Pulsar. A script stands in for Maven, so nothing is downloaded."""

import os
from pathlib import Path

import pytest

from launch.embedded.pulsar import find_libraries
from launch.processes.process import LaunchError
from launch.pulsar_storage import Payloads, check_cluster


@pytest.fixture(autouse=True)
def without_pulsar(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.delenv("PULSAR_HOME", raising=False)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setenv("PATH", str(tmp_path))


def test_error_says_what_to_install() -> None:
    with pytest.raises(LaunchError) as raised:
        find_libraries(print)
    assert "PULSAR_HOME" in raised.value.hint
    assert "install Maven" in raised.value.hint


def test_pulsar_home_must_contain_a_broker(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("PULSAR_HOME", str(tmp_path))
    with pytest.raises(LaunchError, match="no Pulsar broker"):
        find_libraries(print)
    (tmp_path / "lib").mkdir()
    (tmp_path / "lib" / "org.apache.pulsar-pulsar-broker-5.0.1.jar").touch()
    assert find_libraries(print) == tmp_path / "lib"


def test_only_a_complete_download_is_cached(tmp_path: Path) -> None:
    maven, preamble = tmp_path / "mvn", f"#!/bin/sh\nPATH={os.defpath}\nmkdir lib\n"
    maven.write_text(preamble + "touch lib/partial.jar; echo connection reset; exit 1")
    maven.chmod(0o755)
    with pytest.raises(LaunchError, match="connection reset"):
        find_libraries(print)
    maven.write_text(preamble + "touch lib/complete.jar")
    find_libraries(print)
    maven.unlink()
    assert [path.name for path in find_libraries(print).iterdir()] == ["complete.jar"]


def test_demo_rejects_an_instance_without_a_broker(tmp_path: Path) -> None:
    with pytest.raises(LaunchError, match="has no Apache Pulsar"):
        check_cluster(tmp_path)


def test_demo_fails_unless_the_broker_holds_most_payloads() -> None:
    assert not list(Payloads(postgres_bytes=1, pulsar_bytes=9, broker_bytes=10).problems())
    assert list(Payloads(postgres_bytes=9, pulsar_bytes=1, broker_bytes=10).problems())
    assert list(Payloads(postgres_bytes=1, pulsar_bytes=9, broker_bytes=8).problems())
