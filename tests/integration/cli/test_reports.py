"""The `reports` commands."""

from datetime import UTC, date, datetime
from pathlib import Path
from uuid import uuid4

import pytest
from django.db import transaction

from scalable.domain.jobs import JobKind, JobState
from scalable.domain.reports.capacity import ConsumerUsage, Usage
from scalable.models import Node
from scalable.services import jobs
from scalable.services.controller import sessions
from tests.support.capacity import list_days, running_out, store_capacity, store_recorded_day
from tests.support.cli import Command
from tests.support.reports import AT_LIMIT, RAISE_LIMIT, create_topic, store_report, topic_day, verdict
from tools.usage_history import build_topic_usage

ORDERS, CLICKS = "public/default/orders", "public/default/clicks"


@pytest.mark.nightly
def test_commands_read_the_latest_report_unless_given_a_day(command: Command, tmp_path: Path) -> None:
    assert "no daily report" in command("reports", "topics").err
    incarnation = create_topic(ORDERS, maxSegments=2)
    create_topic(CLICKS)
    verdicts = [verdict(ORDERS, RAISE_LIMIT), verdict(CLICKS, reason="time_limit")]
    store_report(date(2025, 3, 5), topic_day(ORDERS, incarnation, **AT_LIMIT), verdicts=verdicts)
    store_report(date(2025, 3, 4), topic_day(ORDERS, incarnation, messages=7))
    assert [day["messages"] for day in command("-o", "json", "reports", "list").body] == [7, 1_000]
    assert command("-o", "json", "reports", "topics", ORDERS, "--day", "2025-03-04").body[0]["messages"] == 7
    recommendations = command("reports", "recommendations", "public/default")
    assert "Allow up to 4 segments" in recommendations.text
    assert "20 -> 0.5" in recommendations.text
    assert f"{CLICKS} has no advice, because the job had no time left" in recommendations.err
    assert not command("reports", "topics").err
    assert "Pass it as --day 2025-03-04" in command("reports", "topics", "2025-03-04").err

    command("reports", "topics", "--day", "2025-03-04", "--csv", str(tmp_path / "load.csv"))
    assert f'"topic://{ORDERS}",7,' in (tmp_path / "load.csv").read_text()
    assert "Pass it as --day 2025-03-04" in command("reports", "topics", "2025-03-04").err


@pytest.mark.nightly
def test_period_is_reported_by_property_with_its_missing_days(command: Command, tmp_path: Path) -> None:
    for path in (ORDERS, CLICKS):
        create_topic(path)
    for day in (1, 2):
        store_recorded_day(date(2025, 3, day), {ORDERS: 30, CLICKS: 4}, {ORDERS: "sales"})
    arguments = ("reports", "period", "2025-03", "--by-property", "owner")

    table = command(*arguments)
    assert [line.split()[:3] for line in table.out.splitlines()[1:]] == [
        ["sales", "60", "6000"],
        ["(not", "set)", "8"],
    ]
    assert "missing, and do not count: 2025-03-03..2025-03-31" in table.err
    assert command("-o", "json", *arguments).body["total"]["messagesIn"] == 68

    command(*arguments, "--csv", str(tmp_path / "march.csv"))
    assert '"owner","sales"' in (tmp_path / "march.csv").read_text()
    assert "YYYY-MM" in command("reports", "period", "march").err
    assert "no capacity report" in command("topics", "find", "--only", "unused").err


@pytest.mark.nightly
def test_capacity_commands_show_and_export_the_report(command: Command, tmp_path: Path) -> None:
    assert "no capacity report" in command("reports", "outlook").err
    days = list_days(3, age_days=5)
    billing = ConsumerUsage(name="billing", consumer_hours=90, observed_hours=72, peak_consumers=5)
    orders = build_topic_usage(
        ORDERS, create_topic(ORDERS), days, lambda _: Usage(messages_in=4_000), subscriptions=(billing,)
    )
    store_capacity(days, [orders], [running_out("disk")])

    outlook = command("reports", "outlook")
    assert "Enlarge the disk" in outlook.text
    assert "Check the nightly Spark job" in outlook.err
    assert "12000" in command("reports", "usage", "public", "--by", "namespace").text
    assert command("-o", "json", "reports", "usage", ORDERS).body[0]["topic"] == ORDERS
    assert "needs 7 complete days, and has 3" in command("reports", "usage", "--only", "unused").err
    assert command("reports", "consumers").out.split()[-5:] == ["billing", "90", "5", "360", "0.75"]

    for name, cell in (("outlook", "disk"), ("usage", ORDERS), ("consumers", "billing")):
        command("reports", name, "--csv", str(tmp_path / "report.csv"))
        assert f'"{cell}"' in (tmp_path / "report.csv").read_text()


@pytest.mark.nightly
def test_report_with_a_skipped_file_is_incomplete_everywhere(command: Command) -> None:
    store_report(date(2025, 3, 5), topic_day(ORDERS, create_topic(ORDERS)), unreadable=["a.parquet"])
    for name in ("list", "topics"):
        assert command("-o", "json", "reports", name).body[0]["complete"] is False
    for name in ("list", "topics", "recommendations"):
        assert "could not read 1 of its history files" in command("reports", name).err

    job_id = jobs.start_job(kind=JobKind.COMPACT, options={}, actor="beat").job_id
    jobs.claim_job(job_id=job_id, runner="test")
    jobs.end_job(job_id=job_id, runner="test", state=JobState.SUCCEEDED, result={"unreadable": ["a.parquet"]})
    for arguments in (["list"], ["get", job_id], ["watch", job_id]):
        assert "is incomplete" in command("jobs", *arguments).err


@pytest.mark.nightly
@pytest.mark.parametrize("end", ["stopped", "replaced", "expired"])
def test_day_on_which_a_node_crashed_is_incomplete(command: Command, end: str) -> None:
    node_id, url = uuid4(), "http://old.test"
    with transaction.atomic():  # The live node would otherwise remove the silent one.
        sessions.register_node(node_id=node_id, url=url)
        Node.objects.filter(pk=node_id).update(heartbeat_at=datetime(2025, 3, 5, 12, tzinfo=UTC))
        if end == "stopped":
            sessions.remove_node(node_id=node_id)
        announce = sessions.heartbeat_node if end == "expired" else sessions.register_node
        announce(node_id=uuid4(), url=url)
    topic = topic_day(ORDERS, create_topic(ORDERS))
    for day in (4, 5):
        store_report(date(2025, 3, day), topic)
    listed = command("-o", "json", "reports", "list").body
    assert [each["complete"] for each in listed] == [True, end == "stopped"]
