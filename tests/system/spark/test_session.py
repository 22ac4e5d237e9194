"""The files, ports and limits of a Spark session."""

import os
import subprocess
import sys
from ipaddress import ip_address
from pathlib import Path

import psutil
import pyspark
import pytest
from pyspark.sql import SparkSession

from tests.system.spark.waiting import WAIT_SECONDS

pytestmark = [pytest.mark.spark]

JOB = """
import os, pathlib, sys
from spark.session import make_session
own_options = {"spark.driver.extraJavaOptions": "-XX:TieredStopAtLevel=1"}
make_session(name="one", master="local[1]", directory=pathlib.Path(sys.argv[1]), configuration=own_options)
print(*(path.parent for path in pathlib.Path(sys.argv[1]).rglob("blockmgr-*")))
"""


def test_python_workers_import_the_installed_pyspark(session: SparkSession) -> None:
    location = session.sparkContext.parallelize([0], 1).map(lambda _: pyspark.__file__).first()
    assert location == pyspark.__file__


def test_local_session_listens_only_on_loopback(session: SparkSession) -> None:
    jvm = psutil.Process(session.sparkContext._jvm.ProcessHandle.current().pid())  # type: ignore[union-attr]
    hosts = {each.laddr.ip for each in jvm.net_connections() if each.status == psutil.CONN_LISTEN}
    assert {ip_address(host.removeprefix("::ffff:")).is_loopback for host in hosts} == {True}


def test_session_replaces_the_scratch_files_of_its_predecessor(java: dict[str, str], tmp_path: Path) -> None:
    directory = tmp_path / 'a "quoted" one'
    for name in ("one", "another"):
        (directory / "temporary" / name).mkdir(parents=True)
        (directory / "temporary" / name / "left.so").touch()
    output = subprocess.check_output(
        [sys.executable, "-c", JOB, directory], env=os.environ | java, text=True, timeout=WAIT_SECONDS
    )
    assert output.strip() == str(directory / "temporary" / "one")
    assert [each.parent.name for each in directory.rglob("left.so")] == ["another"]
