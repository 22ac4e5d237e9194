"""A wrong Spark master is reported before a JVM starts."""

import socket
from pathlib import Path

import pytest

from launch.instance import Instance
from launch.processes.process import LaunchError
from spark.master import UnusableMaster, check_master
from spark.session import make_session

pytestmark = pytest.mark.core


@pytest.mark.parametrize("master", ["local", "local[*]", "local[4,2]", "yarn", "k8s://https://api:6443"])
def test_other_cluster_managers_are_accepted(master: str) -> None:
    check_master(master)


@pytest.mark.parametrize("master", ["localhost:7077", "local[0]", "spark://host", "http://host:8080", ""])
def test_malformed_master_is_rejected(master: str, tmp_path: Path) -> None:
    with pytest.raises(UnusableMaster, match=r"not a master URL\. Set SPARK_MASTER"):
        make_session(name="test", master=master, directory=tmp_path)


def test_one_reachable_master_is_enough() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listening:
        check_master(f"spark://127.0.0.1:1,127.0.0.1:{listening.getsockname()[1]}")


def test_launcher_rejects_unreachable_master(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SPARK_MASTER", "spark://127.0.0.1:1")
    for name in ("DATABASE_URL", "REDIS_URL"):
        monkeypatch.delenv(name, raising=False)
    with pytest.raises(LaunchError, match=r":1 is unreachable"), Instance(tmp_path, port=0, report=print):
        pass
