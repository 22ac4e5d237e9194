"""The `autoscale` commands for schedules."""

import pytest

from tests.support.cli import Command

TOPIC = "public/default/orders"


@pytest.mark.nightly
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


@pytest.mark.nightly
def test_window_keeps_the_minimums_that_a_command_leaves_out(transactional_db, command):
    command("topics", "create", TOPIC)
    for subscription in ("billing", "audit"):
        command("subscriptions", "create", TOPIC, "-s", subscription)

    def set_window(*options):
        arguments = ("autoscale", "set-schedule", TOPIC, "sale", "--cron", "0 7 * * *", "--duration", "2h")
        return command(*arguments, *options)

    assert "--min-consumers or both" in set_window().err
    assert "such as billing=8" in set_window("--min-consumers", "8").err
    assert "biling" in set_window("--min-consumers", "biling=8").err
    assert "no effect" in set_window("--min-consumers", "billing=0").err
    command("settings", "set", TOPIC, "maxConsumers", "4")
    assert "maxConsumers is 4" in set_window("--min-consumers", "billing=8").err
    assert "maxConsumers is 4" in command("autoscale", "list-schedules", TOPIC).err

    set_window("--min-consumers", "billing=8", "--min-consumers", "audit=2")
    set_window("--min-segments", "4")
    set_window("--min-consumers", "audit=0")
    (schedule,) = command("-o", "json", "autoscale", "get-policy", TOPIC).body["schedules"]
    assert (schedule["minSegments"], schedule["minConsumers"]) == (4, {"billing": 8})
