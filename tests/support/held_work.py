"""Work that a rate limit, a pause and due times hold back, as the last release has stored them."""

import time
from collections.abc import Sequence

import httpx
import pytest

from scalable.client import Admin, QueueConsumer
from tests.support.waiting import TIMEOUT_SECONDS
from tools.sandbox import token

TOKEN = token("admin")
ORDERS = "public/default/held-orders"
REMINDERS = "public/default/held-reminders"
MESSAGES = 500
LIMIT_PER_SECOND = 2
SAMPLE_MESSAGES = 8
LATER_MS = 4_000_000_000_000


class HeldWork:
    """Create this while all nodes run the last release."""

    def __init__(self, urls: Sequence[str]) -> None:
        self._urls = urls
        self._scheduled_count = 3

        with Admin(urls, TOKEN) as admin:
            for topic, subscription in (ORDERS, "limited"), (ORDERS, "paused"), (REMINDERS, "mailer"):
                admin.create_topic(topic, exist_ok=True)
                admin.create_subscription(topic, subscription, kind="QUEUE")

            admin.pause_subscription(ORDERS, "paused")
            admin.publish_messages(ORDERS, [{"value": str(number)} for number in range(MESSAGES)])
            admin.publish_messages(REMINDERS, [{"value": "later", "deliverAtMs": LATER_MS}] * 3)

        httpx.put(
            f"{urls[0]}/admin/v2/scalable/{ORDERS}/subscriptions/limited/rateLimit",
            json={"messagesPerSecond": LIMIT_PER_SECOND},
            headers={"Authorization": f"Bearer {TOKEN}"},
            timeout=TIMEOUT_SECONDS,
        ).raise_for_status()

    def check(self) -> None:
        """Check that every node holds the work back."""
        for url in self._urls:
            for topic, subscription in (ORDERS, "paused"), (REMINDERS, "mailer"):
                with QueueConsumer(url, topic, subscription, TOKEN) as consumer, pytest.raises(TimeoutError):
                    consumer.receive(1)

            started_at = time.monotonic()
            _take(url, ORDERS, "limited", SAMPLE_MESSAGES)
            # The limit allows a burst at the start.
            assert time.monotonic() - started_at > SAMPLE_MESSAGES / LIMIT_PER_SECOND / 2

            with Admin(url, TOKEN) as admin:
                assert admin.get_subscription(REMINDERS, "mailer")["msgBacklog"] == self._scheduled_count

    def run_scheduled_job(self) -> None:
        """This needs upgraded nodes."""
        with Admin(self._urls, TOKEN) as admin:
            job, *_ = admin.list_queue_jobs(REMINDERS, "mailer", "scheduled")["jobs"]
            assert admin.run_queue_jobs(REMINDERS, "mailer", jobs=[job])["changed"] == 1

        assert _take(self._urls[0], REMINDERS, "mailer", 1) == [b"later"]
        self._scheduled_count -= 1

    def finish(self) -> None:
        """Check that the pause has kept every message."""
        with Admin(self._urls, TOKEN) as admin:
            admin.resume_subscription(ORDERS, "paused")

        values = _take(self._urls[0], ORDERS, "paused", MESSAGES)
        assert sorted(map(int, values)) == list(range(MESSAGES))


def _take(url: str, topic: str, subscription: str, count: int) -> list[bytes]:
    with QueueConsumer(url, topic, subscription, TOKEN) as consumer:
        messages = [consumer.receive(TIMEOUT_SECONDS) for _ in range(count)]
        consumer.acknowledge_batch(messages)
    return [message.value for message in messages]
