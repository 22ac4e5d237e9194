"""Validation of dates and durations."""

from datetime import UTC, datetime, timedelta

import pytest

from scalable.domain.jobs import JobKind, JobState
from scalable.services import jobs
from tests.support.cli import Command

DATE_OPTIONS = (
    *(("daily-report", "--day"), ("policy-replay", "--day")),
    *(("policy-replay", "--last-day"), ("compact", "--before")),
)


@pytest.mark.parametrize(("name", "option"), DATE_OPTIONS)
@pytest.mark.parametrize("value", ["20261127", "2026-W48-5", "2026-1-5", "0001-01-01", "2026-02-30", ""])
def test_invalid_date_is_usage_error(offline_command: Command, name: str, option: str, value: str) -> None:
    result = offline_command("-o", "json", "jobs", name, option, value)
    assert (result.status, result.out, result.error["code"]) == (2, "", "usage")
    assert option in result.error["reason"]
    assert repr(value) in result.error["reason"]


@pytest.mark.nightly
@pytest.mark.parametrize(("name", "option"), DATE_OPTIONS)
def test_server_rejects_future_date(command: Command, name: str, option: str) -> None:
    today = datetime.now(UTC).date()
    ahead = str(today + timedelta(days=2))
    arguments = ("--day", str(today), option, ahead) if option == "--last-day" else (option, ahead)
    result = command("-o", "json", "jobs", name, *arguments)
    assert (result.status, result.error["code"]) == (1, "invalid_parameter")
    fields = {"parameter": {"--last-day": "lastDay"}.get(option, option.strip("-")), "value": ahead}
    assert fields.items() <= result.error["fields"].items()


@pytest.mark.nightly
def test_day_without_load_is_explained(command: Command) -> None:
    job_id = jobs.start_job(kind=JobKind.POLICY_REPLAY, options={}, actor="beat").job_id
    jobs.claim_job(job_id=job_id, runner="a")
    result = {"policies": [], "notice": "Nothing was replayed."}
    jobs.end_job(job_id=job_id, runner="a", state=JobState.SUCCEEDED, result=result)
    assert "Nothing was replayed. Choose another day with --day." in command("jobs", "watch", str(job_id)).err


@pytest.mark.nightly
def test_today_is_accepted(command: Command) -> None:
    today = str(datetime.now(UTC).date())
    started = command("-o", "json", "jobs", "compact", "--before", today, "--no-wait")
    assert (started.status, started.body["options"]) == (0, {"before": today})
    assert command("jobs", "cancel", started.body["jobId"]).status == 0


@pytest.mark.parametrize("value", ["36601d", "9" * 20 + "d", "99999999999d"])
def test_duration_over_100_years_is_usage_error(offline_command: Command, value: str) -> None:
    result = offline_command("-o", "json", "subscriptions", "seek", "a/b/c", "-s", "s", "-t", value)
    assert (result.status, result.error["code"]) == (2, "usage")
    assert "100 years" in result.error["reason"]


@pytest.mark.parametrize("value", ["\u0663h", "\uff13h", "\u00b2h", "+3h", "-3h"])
def test_duration_requires_plain_ascii_digits(offline_command: Command, value: str) -> None:
    result = offline_command("-o", "json", "tokens", "issue", "worker", f"--ttl={value}")
    assert (result.status, result.error["code"]) == (2, "usage")
