"""Workers run Spark jobs as subprocesses and record their outcomes."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from django.db import connection
from pytest_django import Settings

from launch.java import java_environment
from scalable.domain.jobs import Counts, JobKind, JobState
from scalable.locations import write_bytes
from scalable.services import jobs as services
from tasks import jobs, spark_jobs
from tests.support.rest.client import Rest
from tests.system.spark.recorded import minute, record

pytestmark = [
    pytest.mark.spark,
    pytest.mark.slow,
    pytest.mark.django_db(transaction=True),
]


@pytest.fixture
def data(tmp_path: Path, settings: Settings, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Use a temporary data directory and add Java to the environment."""
    for name, value in java_environment().items():
        monkeypatch.setenv(name, value)
    settings.SCALABLE_DATA_DIR = tmp_path
    settings.SCALABLE_SPARK_STORAGE = str(tmp_path / "spark")
    return tmp_path


def test_daily_task_queues_compaction_and_report_once(data: Path) -> None:
    """The tests in tests/system/spark/batch run both jobs with these default options."""
    record(Path(services.history_location()), [minute("public/default/a", 0, 0, 10.0)])
    jobs.daily_load_report()
    jobs.daily_load_report()  # Simulate a redelivery.
    queued = services.list_jobs(kind=None, state=JobState.QUEUED, limit=10, offset=0)
    assert [(job.kind, job.actor) for job in queued] == [
        (JobKind.DAILY_REPORT, "beat"),
        (JobKind.COMPACT, "beat"),
    ]


@pytest.mark.nightly
def test_failed_job_records_error(data: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(data)
    monkeypatch.setenv("SCALABLE_SPARK_STORAGE", "spark")  # The job must find the same folder as its worker.
    job = services.start_job(kind=JobKind.DAILY_REPORT, options={}, actor="test")
    jobs.run_spark_job(job.job_id)
    ended = services.get_job(job_id=job.job_id)
    assert ended.state is JobState.FAILED
    assert services.history_location() in ended.error
    assert "set SCALABLE_SPARK_STORAGE" in ended.error
    assert "ERROR" not in (data / "spark/jobs/daily_report.log").read_text()  # That would fail the demo.
    assert services.start_job(kind=JobKind.DAILY_REPORT, options={}, actor="test").state is JobState.QUEUED


def test_only_the_files_that_a_result_lists_can_be_downloaded(data: Path) -> None:
    job_id = services.start_job(kind=JobKind.POLICY_REPLAY, options={}, actor="test").job_id
    services.claim_job(job_id=job_id, runner="worker")
    for name in ("results.csv", "unlisted.csv"):
        write_bytes(f"{services.result_location(job_id)}/{name}", b"policy")
    result = {"files": ["results.csv"]}
    services.end_job(job_id=job_id, runner="worker", state=JobState.SUCCEEDED, result=result, error="")

    rest, files = Rest(), f"/admin/v2/jobs/{job_id}/files"
    assert rest.call("GET", f"{files}/results.csv").content == b"policy"
    assert rest.error("GET", f"{files}/unlisted.csv") == (404, "job_file_not_found")


DISCONNECTS = 2


@pytest.fixture
def flaky_database(transactional_db: None) -> Iterator[None]:
    """Kill the first connections that save an outcome, counted by a sequence to survive rollback."""
    with connection.cursor() as cursor:
        cursor.execute("CREATE SEQUENCE ends_written")
        cursor.execute(
            "CREATE FUNCTION cut_off() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN"
            f" IF nextval('ends_written') <= {DISCONNECTS}"
            " THEN PERFORM pg_terminate_backend(pg_backend_pid());"
            " END IF; RETURN NEW; END $$"
        )
        cursor.execute(
            "CREATE TRIGGER cut_off BEFORE UPDATE ON scalable_sparkjob FOR EACH ROW"
            " WHEN (NEW.ended_at IS NOT NULL) EXECUTE FUNCTION cut_off()"
        )
    yield
    with connection.cursor() as cursor:
        cursor.execute("DROP FUNCTION cut_off CASCADE")
        cursor.execute("DROP SEQUENCE ends_written")


@pytest.mark.nightly
def test_saving_outcome_is_retried_after_disconnect(data: Path, flaky_database: None) -> None:
    job = services.start_job(kind=JobKind.DAILY_REPORT, options={}, actor="test")
    jobs.run_spark_job(job.job_id)
    ended = services.get_job(job_id=job.job_id)
    assert (ended.state, ended.attempts) == (JobState.FAILED, 1)
    assert services.history_location() in ended.error
    assert "set SCALABLE_SPARK_STORAGE" in ended.error
    assert "ERROR" not in (data / "spark/jobs/daily_report.log").read_text()  # That would fail the demo.
    with connection.cursor() as cursor:
        cursor.execute("SELECT last_value FROM ends_written")
        assert cursor.fetchone() == (DISCONNECTS + 1,)


def test_job_over_time_limit_is_cancelled(data: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    record(Path(services.history_location()), [minute("public/default/a", 0, 0, 10.0)])
    monkeypatch.setattr(spark_jobs, "TIME_LIMIT_SECONDS", 0)
    job = services.start_job(kind=JobKind.DAILY_REPORT, options={}, actor="test")
    jobs.run_spark_job(job.job_id)
    ended = services.get_job(job_id=job.job_id)
    assert (ended.state, ended.error) == (JobState.CANCELLED, "The job exceeded the six-hour time limit.")


@pytest.mark.parametrize(
    ("status", "counts"),
    [
        ({}, Counts()),
        ({"stages": None, "tasks": None}, Counts()),
        ({"stages": {"done": 1, "total": 2}, "tasks": {"done": 3, "total": 9}}, Counts(1, 2, 3, 9)),
        ({"stages": {"done": 3, "total": 2}, "tasks": {"done": 11, "total": 9}}, Counts(2, 2, 9, 9)),
        ({"stages": {"done": 1}, "tasks": {"total": 4}}, Counts(0, 0, 0, 4)),
    ],
)
def test_finished_counts_are_capped_at_totals(status: dict[str, Any], counts: Counts) -> None:
    assert spark_jobs.parse_counts(status) == counts


@pytest.mark.nightly
def test_worker_deletes_output_of_unknown_jobs(data: Path) -> None:
    job = services.start_job(kind=JobKind.DAILY_REPORT, options={}, actor="test")
    kept = Path(services.result_location(job.job_id))
    orphaned = kept.with_name("00000000-0000-4000-8000-000000000000")
    for directory in (kept, orphaned):
        directory.mkdir(parents=True)
    jobs.run_spark_job(job.job_id)
    assert kept.is_dir()
    assert not orphaned.exists()


def test_daily_task_does_nothing_without_history(data: Path) -> None:
    jobs.daily_load_report()
    assert services.list_jobs(kind=None, state=None, limit=10, offset=0) == []
    assert not (data / "spark").exists()
