"""The files, ports and limits of a Spark session."""

import json
import os
import subprocess
import sys
from ipaddress import ip_address
from pathlib import Path

import psutil
import pyspark
import pytest
from pyspark.sql import SparkSession

from spark.batch.runner import job_parser
from spark.session import choose_settings, large_job_settings
from spark.streaming.options import parse_options
from tests.system.spark.waiting import WAIT_SECONDS

pytestmark = [pytest.mark.spark]

JOB = """
import os, pathlib, sys
from spark.batch.runner import job_parser, run_job
from spark.batch.sizing import fitted

def describe(session):
    names = ("driver.extraJavaOptions", "sql.shuffle.partitions", "cores.max", "sql.session.timeZone")
    with fitted(session, is_small=True):
        settings = [session.conf.get(f"spark.{name}") for name in names]
    scratch = [str(path.parent) for path in pathlib.Path(sys.argv[1]).rglob("blockmgr-*")]
    return {"scratch": scratch, "settings": settings}

arguments = ["--directory", sys.argv[1], "--history", sys.argv[1]]
sys.exit(run_job("one", job_parser("one", None, os.environ).parse_args(arguments), describe))
"""
DEFAULTS_FILE = """
# spark.cores.max 16
spark.driver.extraJavaOptions  -XX:TieredStopAtLevel=1 \\
    -Doperator=1
spark.sql.shuffle.partitions=64
  spark.sql.session.timeZone : Asia/Tokyo
spark.sql.ui.retainedExecutions 7
"""


def test_python_workers_import_the_installed_pyspark(session: SparkSession) -> None:
    location = session.sparkContext.parallelize([0], 1).map(lambda _: pyspark.__file__).first()
    assert location == pyspark.__file__


def test_local_session_listens_only_on_loopback(session: SparkSession) -> None:
    jvm = psutil.Process(session.sparkContext._jvm.ProcessHandle.current().pid())  # type: ignore[union-attr]
    hosts = {each.laddr.ip for each in jvm.net_connections() if each.status == psutil.CONN_LISTEN}
    assert {ip_address(host.removeprefix("::ffff:")).is_loopback for host in hosts} == {True}


@pytest.mark.nightly
def test_job_obeys_the_defaults_file_and_replaces_old_scratch_files(
    java: dict[str, str], tmp_path: Path
) -> None:
    directory = tmp_path / 'a "quoted" one'
    own, other = (directory / "temporary" / f"scalable-topics {name}" for name in ("one", "another"))
    for scratch in (own, other):
        scratch.mkdir(parents=True)
        (scratch / "left.so").touch()
    (tmp_path / "spark-defaults.conf").write_text(DEFAULTS_FILE)
    environment = os.environ | java | {"SPARK_CONF_DIR": str(tmp_path), "SCALABLE_DATA_DIR": str(tmp_path)}

    output = subprocess.check_output(
        [sys.executable, "-c", JOB, directory], env=environment, timeout=WAIT_SECONDS
    )

    result = json.loads(output)
    java_options, *settings = result["settings"]
    assert java_options.endswith("-XX:TieredStopAtLevel=1 -Doperator=1")
    assert settings == ["64", "2", "UTC"]
    assert result["scratch"] == [str(own)]
    assert [path.parent for path in directory.rglob("left.so")] == [other]


def test_defaults_file_replaces_the_reporters_defaults_but_not_its_options(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "spark-defaults.conf").write_text(DEFAULTS_FILE)
    monkeypatch.setenv("SPARK_CONF_DIR", str(tmp_path))
    options = parse_options([], {})

    passed = choose_settings(options.default_settings, options.fixed_settings, storage="")

    assert options.default_settings.keys() - passed.keys() == {"spark.sql.ui.retainedExecutions"}
    assert passed["spark.sql.shuffle.partitions"] == "1"
    assert "sets spark.sql.shuffle.partitions itself" in caplog.text


@pytest.mark.parametrize(("master", "process"), [("local[2]", "driver"), ("spark://master:7077", "executor")])
def test_large_job_optimizes_the_process_that_runs_its_tasks(master: str, process: str) -> None:
    ((name, options),) = large_job_settings(master).items()
    assert (name, "TieredStopAtLevel" in options) == (f"spark.{process}.extraJavaOptions", False)


@pytest.mark.parametrize(("cores", "master"), [(1, "local[1]"), (2, "local[1]"), (16, "local[2]")])
def test_local_job_leaves_a_core_to_the_reporter(
    monkeypatch: pytest.MonkeyPatch, cores: int, master: str
) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(cores)), raising=False)
    assert job_parser("job", None, {}).parse_args([]).master == master
