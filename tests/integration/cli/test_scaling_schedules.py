"""The `autoscale` commands for schedules."""

from tests.support.cli import Command

TOPIC = "public/default/orders"


def test_set_replace_and_remove_a_schedule(transactional_db: None, command: Command) -> None:
    command("topics", "create", TOPIC)
    command("autoscale", "set-policy", TOPIC, "maxSegments=8")
    arguments = ("autoscale", "set-schedule", TOPIC, "sale", "--duration", "2h", "--min-segments", "4")
    for cron in ("0 7 * * *", "0 8 * * *"):
        command(*arguments, "--cron", cron)
    assert "bad hour" in command("-o", "json", *arguments, "--cron", "0 25 * * *").err
    (schedule,) = command("-o", "json", "autoscale", "get-policy", TOPIC).body["schedules"]
    assert (schedule["cron"], schedule["durationSeconds"]) == ("0 8 * * *", 7_200)
    assert "08:00" in command("autoscale", "list-schedules", "public/default").out
    marks = command("-o", "json", "stats", "annotations", TOPIC, "--until", "2100-01-01T00:00Z").body
    assert marks["annotations"] == []
    assert "maxSegments" in command("stats", "annotations", TOPIC).out
    command("autoscale", "remove-schedule", TOPIC, "sale")
    assert command("-o", "json", "autoscale", "get-policy", TOPIC).body == {"maxSegments": 8}
