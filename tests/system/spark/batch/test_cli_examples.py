"""Run the job examples in docs/how-to/cli.md against a real worker."""

from pathlib import Path

import pytest

from scalable.client import Admin
from tests.integration.cli.shell import find_example, run_block
from tests.support.processes import ProcessFactory
from tests.system.spark.recorded import minute, record
from tests.system.spark.waiting import wait_until


@pytest.mark.spark
@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.django_db(transaction=True)
def test_documented_job_commands_work(
    processes: ProcessFactory, java: dict[str, str], tmp_path: Path
) -> None:
    record(tmp_path / "spark" / "load-report" / "history", [minute("public/default/a", 0, 0, 1.0)])

    node = processes.node(SCALABLE_DATA_DIR=str(tmp_path))
    processes.worker(
        SCALABLE_DATA_DIR=str(tmp_path),
        SPARK_MASTER="local[1]",
        JAVA_HOME=java["JAVA_HOME"],
        REAL_JAVA_HOME=java.get("REAL_JAVA_HOME", ""),
    )
    (folder := tmp_path / "here").mkdir()
    run_block(find_example("jobs"), node, folder=folder, token_file=tmp_path / "token")
    with Admin(node.url, node.admin_token) as admin:
        compaction, report = admin.list_jobs()
        assert (compaction["kind"], compaction["cancelRequested"]) == ("compact", True)
        assert (report["kind"], report["state"]) == ("daily_report", "SUCCEEDED")
        wait_until(lambda: admin.get_job(compaction["jobId"])["endedAtMs"] is not None, "the job to end")
