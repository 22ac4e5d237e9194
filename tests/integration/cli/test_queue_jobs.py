"""List and change a queue's jobs with the command line."""

import io

import pytest

from scalable.client import Admin, QueueConsumer
from tests.support.cli import Command
from tests.support.processes import LiveNode
from tests.support.waiting import TIMEOUT_SECONDS, wait_until

TOPIC = "public/default/mails"
TARGET = (TOPIC, "-s", "senders")
LATER_MS = 4_000_000_000_000


@pytest.mark.slow
def test_failed_job_is_listed_run_and_kept(
    transactional_db: None, command: Command, live_node: LiveNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    with Admin(live_node.url, live_node.admin_token) as admin:
        admin.create_topic(TOPIC)
        admin.create_subscription(TOPIC, "senders", kind="QUEUE")
        admin.publish_messages(TOPIC, [{"key": "ada", "value": "now"}])
        admin.publish_messages(TOPIC, [{"value": {"run": run}, "deliverAtMs": LATER_MS} for run in (1, 2, 2)])
        with pytest.raises(TypeError, match="field"):
            admin.cancel_queue_jobs(TOPIC, "senders", state="scheduled", field="run=2")  # type: ignore[call-arg]

    with QueueConsumer(live_node.url, TOPIC, "senders", live_node.admin_token) as consumer:
        consumer.negative_acknowledge(
            consumer.receive(TIMEOUT_SECONDS), delay_seconds=3_600, reason="No mailbox"
        )
    # Nothing confirms a negative acknowledgement, so the node can store it after the consumer has closed.
    wait_until(lambda: "1 retrying" in command("subscriptions", "jobs", *TARGET).err)

    listed = command("subscriptions", "jobs", *TARGET, "--state", "retrying", "--content")
    assert "0 ready, 0 running, 1 retrying, 3 scheduled" in listed.err
    assert "'ada' 'No mailbox'" in listed.text

    assert "changed 1" in command("subscriptions", "run-jobs", *TARGET, "-m", "0:0", "--yes").text
    unknown = command("subscriptions", "dead-letter-jobs", *TARGET, "--state", "ready", "--yes")
    assert (unknown.status, "mails-senders-DLQ" in unknown.err) == (1, True)
    target = ("--dead-letter-topic", "mails-senders-DLQ")
    assert (
        "changed 1"
        in command("subscriptions", "dead-letter-jobs", *TARGET, "-k", "ada", *target, "--yes").text
    )

    for answer, left in ("n", 3), ("y", 1):
        monkeypatch.setattr("sys.stdin", io.StringIO(f"{answer}\n"))
        cancelled = command("subscriptions", "cancel-jobs", *TARGET, "--field", "run=2", "--from", "1h")
        assert "cannot be undone" in cancelled.err
        assert "Cancel 2 jobs?" in cancelled.err
        assert f"{left} scheduled" in command("subscriptions", "jobs", *TARGET).err
