"""The `stats` commands."""

import pytest

from scalable.domain.access import Subject
from scalable.domain.names import TopicName
from scalable.services import write_pauses
from scalable.services.stats.collector import collect_stats
from tests.support.cli import Command

TOPIC = "public/default/orders"


@pytest.mark.nightly
def test_stats_cover_topic_namespace_and_cluster(transactional_db: None, command: Command) -> None:
    command("topics", "create", TOPIC, "--segments", "3")
    command("subscriptions", "create", TOPIC, "-s", "billing")
    collect_stats()
    for target in ([TOPIC], ["public/default"], []):
        assert command("-o", "json", "stats", "summary", *target).body["activeSegments"] == 3
        assert command("stats", "history", "--window", "5min", *target).out.split()[-1] == "3"
    assert command("stats", "history", TOPIC, "-s", "billing").out.split()[-4:] == ["0", "1", "0", "0"]
    assert "billing" in command("stats", "subscriptions", "--sort", "lag").out
    assert command("-o", "json", "stats", "subscriptions", "public/default", "--lagging").body == []
    assert command("-o", "json", "stats", "subscriptions", "--name", "bill").body == []
    assert command("stats", "applications", "--sort", "lag").out.splitlines()[-1].split()[:2] == [
        "billing",
        "1",
    ]


@pytest.mark.nightly
def test_pause_warns_and_is_listed_until_it_is_resumed(transactional_db: None, command: Command) -> None:
    billing = TOPIC, "-s", "billing"
    command("topics", "create", TOPIC)
    command("subscriptions", "create", *billing)
    command("quotas", "set", TOPIC, "--message-ttl", "1h")

    assert "messages_expire" in command("subscriptions", "pause", *billing, "--preview").out
    assert "TTL" not in command("subscriptions", "pause", *billing, "--for", "30min").err
    assert "TTL deletes unread messages" in command("subscriptions", "pause", *billing).err
    assert "without an end" in command("stats", "subscriptions").err

    short = "-o", "json", "subscriptions", "pause", *billing, "--for", "5min"
    assert set(command(*short, "--preview").body) == {"warnings", "prefetchedMessages"}
    assert command(*short).body["untilMs"] is None
    assert command(*short, "--replace").body["untilMs"]
    assert command("-o", "json", "subscriptions", "resume", *billing, "--preview").body == {"warnings": []}
    assert "paused" in command("subscriptions", "list", TOPIC).err

    command("subscriptions", "resume", *billing)
    assert "paused" not in command("subscriptions", "list", TOPIC).err


@pytest.mark.nightly
def test_writes_are_paused_listed_and_resumed(transactional_db: None, command: Command) -> None:
    command("topics", "create", TOPIC)

    assert "spelling" in command("writes", "pause", TOPIC, "--role", "importer", "--reason", "Runaway").err
    command("writes", "pause", TOPIC, "--for", "30min")
    assert "Runaway" in command("writes", "status", TOPIC).out

    assert "Writes are still paused" in command("writes", "resume", TOPIC, "--role", "importer").err
    command("writes", "resume", TOPIC)
    assert "Runaway" not in command("writes", "status", TOPIC).out


@pytest.mark.nightly
def test_pause_of_a_colleague_is_kept_and_named(transactional_db: None, command: Command) -> None:
    command("topics", "create", TOPIC)
    name = TopicName.resolve(TOPIC)
    write_pauses.pause(name=name, roles=["*"], until_ms=None, reason="Corrupt", subject=Subject("ann"))
    short = "-o", "json", "writes", "pause", TOPIC, "--for", "5min"

    assert set(command(*short, "--preview").body) == {"warnings", "writers"}
    kept = command(*short)
    assert kept.body["untilMs"] is None
    assert "That pause stays" in kept.err

    assert "ends_pause" in command("writes", "resume", TOPIC, "--preview").out
    assert "This shortens that pause" in command(*short, "--replace").err
    assert "paused by ann" in command("writes", "resume", TOPIC).err
    assert write_pauses.list_pauses(name=name) == []


@pytest.mark.nightly
def test_rate_limit_is_listed_until_it_is_removed(transactional_db: None, command: Command) -> None:
    billing = TOPIC, "-s", "billing"
    command("topics", "create", TOPIC)
    command("subscriptions", "create", *billing)

    command("settings", "set", *billing, "rateLimit", "200")
    assert "limited to 200 msg/s" in command("subscriptions", "list", TOPIC).err

    command("settings", "remove", *billing, "rateLimit")
    assert "limited" not in command("subscriptions", "list", TOPIC).err


@pytest.mark.nightly
def test_thresholds_are_inherited_and_removed_one_by_one(transactional_db: None, command: Command) -> None:
    command("topics", "create", TOPIC)
    command("settings", "set", "public/default", "lagThreshold", "5min")
    command("settings", "set", "public/default", "deadLetterThreshold", "10")
    command("settings", "set", TOPIC, "lagThreshold", "off")
    command("settings", "set", TOPIC, "quotaThreshold", "80%")
    command("settings", "remove", TOPIC, "quotaThreshold")

    found = command("-o", "json", "thresholds", "get", TOPIC).body
    assert (found["thresholds"], found["effective"]["deadLetters"]) == ({"lagSeconds": -1}, 10)
    assert found["inherited"] == {"lagSeconds": 300, "deadLetters": 10}
