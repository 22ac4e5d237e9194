"""The `reports` commands."""

from datetime import date

from tests.support.cli import Command
from tests.support.reports import AT_LIMIT, create_topic, store_report, topic_day

ORDERS = "public/default/orders"


def test_commands_read_the_latest_report_unless_given_a_day(command: Command) -> None:
    assert "no daily report" in command("reports", "topics").err
    incarnation = create_topic(ORDERS, maxSegments=2)
    store_report(date(2025, 3, 5), topic_day(ORDERS, incarnation, **AT_LIMIT))
    store_report(date(2025, 3, 4), topic_day(ORDERS, incarnation, messages=7))
    assert [day["messages"] for day in command("-o", "json", "reports", "list").body] == [7, 1_000]
    assert command("-o", "json", "reports", "topics", ORDERS, "--day", "2025-03-04").body[0]["messages"] == 7
    assert "Allow up to 4 segments" in command("reports", "recommendations", "public/default").text
