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
    assert "either --cron or --at" in command(*arguments).err
    assert "already ended" in command(*arguments, "--at", "2020-11-27 08:00").err
    command(*arguments, "--at", "2101-11-25 08:00", "--time-zone", "Asia/Tokyo")
    assert "November 25, 2101 (Asia/Tokyo)" in command("autoscale", "list-schedules", TOPIC).out
    marks = command("-o", "json", "stats", "annotations", TOPIC, "--until", "2100-01-01T00:00Z").body
    assert marks["annotations"] == []
    assert "maxSegments" in command("stats", "annotations", TOPIC).out
    command("autoscale", "remove-schedule", TOPIC, "sale")
    assert command("-o", "json", "autoscale", "get-policy", TOPIC).body == {"maxSegments": 8}
