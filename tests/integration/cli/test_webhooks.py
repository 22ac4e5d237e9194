"""The `webhooks` commands, with a worker that sends the notifications."""

from functools import partial
from pathlib import Path

import pytest
import standardwebhooks

from scalable.models import TopicStats
from scalable.services.diagnosis.runs import diagnose
from scalable.services.stats.collector import collect_stats
from tests.support.cli import Command
from tests.support.receiver import SECRET_PATH, Receiver, receive_webhooks
from tests.support.waiting import wait_until

pytestmark = pytest.mark.usefixtures("transactional_db", "celery_worker_process")
TOPIC = "public/default/orders"


def has_received(receiver: Receiver, count: int) -> bool:
    return len(receiver.requests) >= count


@pytest.mark.nightly
@pytest.mark.slow
def test_manage_a_webhook_that_reports_a_problem(command: Command, tmp_path: Path) -> None:
    with receive_webhooks() as receiver:
        url_file = tmp_path / "url"
        url_file.write_text(f"{receiver.url}\n")
        created = command("webhooks", "create", "ops", "--url-file", str(url_file), "--scope", "public")
        assert command("webhooks", "test", "ops", "--wait", "200").status == 0
        assert standardwebhooks.Webhook(created.out.strip()).verify(*receiver.requests[0])

        command("topics", "create", TOPIC)
        command("produce", TOPIC, "--key", "secret-key", "--message", "one")
        for count, limit in enumerate(("1B", "unlimited"), start=2):
            assert command("quotas", "set", TOPIC, "--storage", limit).status == 0
            TopicStats.objects.update(due_at_ms=0)
            collect_stats()
            diagnose()
            wait_until(partial(has_received, receiver, count))
        assert [(each["type"], each["data"]["kind"]) for each in receiver.payloads[1:]] == [
            ("problem.started", "quota"),
            ("problem.ended", "quota"),
        ]
        assert "secret-key" not in str(receiver.requests)

        receiver.status = 500
        failed = command("webhooks", "test", "ops", "--wait", "200")
        assert (failed.status, "status 500" in failed.err) == (1, True)
    assert "status 500" in command("webhooks", "deliveries", "ops").out
    command("webhooks", "update", "ops", "--scope", "/", "--kind", "service")
    command("webhooks", "mute", "ops", "2h")
    (webhook,) = command("--output", "json", "webhooks", "list").body
    assert (webhook["scope"], webhook["kinds"], bool(webhook["mutedUntilMs"])) == ("", ["service"], True)
    command("webhooks", "unmute", "ops")
    assert command("--output", "json", "webhooks", "list").body[0]["mutedUntilMs"] is None
    command("webhooks", "delete", "ops", "--yes")
    assert "No webhooks" in command("webhooks", "list").err


@pytest.mark.nightly
@pytest.mark.slow
def test_webhook_of_a_team_needs_its_origin(command: Command, tmp_path: Path) -> None:
    name = "public/default/ops"
    with receive_webhooks() as receiver:
        origin = receiver.url.removesuffix(SECRET_PATH)
        url_file = tmp_path / "url.txt"
        url_file.write_text(receiver.url)
        assert "Ask a superuser" in command("webhooks", "create", name, "--url-file", str(url_file)).err

        command("webhooks", "allow-origin", origin)
        command("webhooks", "create", name, "--url-file", str(url_file))
        assert command("webhooks", "test", name, "--wait", "200").status == 0
        assert name in command("webhooks", "origins").out

        command("webhooks", "remove-origin", origin, "--yes")
        assert "no longer allowed" in command("webhooks", "test", name, "--wait", "200").err
        assert len(receiver.requests) == 1
