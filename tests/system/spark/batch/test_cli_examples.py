"""Run the job examples in docs/how-to/cli.md against a real worker."""

from pathlib import Path

import pytest

from scalable.client import Admin
from tests.integration.cli.shell import find_example, run_block
from tests.support.processes import ProcessFactory
from tests.support.reports import create_topic
from tests.system.spark.recorded import DAY, minute, record
from tests.system.spark.waiting import wait_until
from tools.usage_history import write_month

TOPIC = "public/default/overloaded"


@pytest.mark.nightly
@pytest.mark.spark
@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.django_db(transaction=True)
def test_documented_job_commands_store_the_reports(
    processes: ProcessFactory, java: dict[str, str], tmp_path: Path
) -> None:
    node = processes.node(SCALABLE_DATA_DIR=str(tmp_path))
    incarnation = create_topic(TOPIC, enabled=False)
    overload = [minute(TOPIC, 0, number, 30_000.0, incarnation=incarnation) for number in range(20)]
    record(tmp_path / "spark" / "load-report" / "history", overload)
    write_month(str(tmp_path / "spark"), last_day=DAY)

    processes.worker(
        SCALABLE_DATA_DIR=str(tmp_path),
        SPARK_MASTER="local[1]",
        JAVA_HOME=java["JAVA_HOME"],
        REAL_JAVA_HOME=java.get("REAL_JAVA_HOME", ""),
    )
    (folder := tmp_path / "here").mkdir()
    example = find_example("jobs").replace("daily-report", f"daily-report --day {DAY}")
    run_block(example, node, folder=folder, token_file=tmp_path / "token")

    with Admin(node.url, node.admin_token) as admin:
        compaction, report = admin.list_jobs()
        assert (compaction["kind"], compaction["cancelRequested"]) == ("compact", True)
        assert (report["kind"], report["state"]) == ("daily_report", "SUCCEEDED")

        (recommendation,) = admin.get_daily_report(DAY, namespace="public/default")["recommendations"]
        assert recommendation["changes"] == {"enabled": True}
        (usage,) = admin.list_usage("acme/billing")
        assert usage["week"]["segmentHours"] == 2 * 24 * 7
        period = admin.get_period_report(str(DAY), "acme/billing")
        assert (period["total"]["segmentHours"], period["daysLackingLoad"]) == (2 * 24, [])

        wait_until(lambda: admin.get_job(compaction["jobId"])["endedAtMs"] is not None, "the job to end")
