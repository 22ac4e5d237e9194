"""Expiry of deduplication state."""

import asyncio

import pytest
from django.db import connection

from scalable.client import Admin, Producer
from scalable.services.messages.appends import expire_producers
from tests.support.processes import LiveNode
from tests.support.waiting import eventually


@pytest.mark.nightly
@pytest.mark.slow
def test_state_expires_by_kind_of_producer(live_node: LiveNode, admin: Admin, topic: str) -> None:
    def expiries_after(interval: str) -> list[str]:
        with connection.cursor() as cursor:
            cursor.execute("UPDATE segment_producer SET used_at = used_at - %s::interval", [interval])
        expire_producers()
        return sorted(producer["expiry"] for producer in admin.list_producers(topic))

    def count_after_resend(name: str) -> int:
        with Producer(*address, name=name) as producer:
            producer.send("key", b"", sequence=0)
        return admin.get_positions(topic)["segments"]["0"]["endOffset"]

    async def has_no_state() -> bool:
        return not admin.list_producers(topic)

    address = live_node.url, topic, live_node.admin_token
    with Producer(*address) as unnamed:
        unnamed.send("key", b"")
        assert expiries_after("0") == ["close"]
    asyncio.run(eventually(has_no_state))

    with Producer(*address, name="sink", deduplication_expiry="never") as sink:
        sink.send("key", b"", sequence=5)
    assert [count_after_resend(name) for name in ("sink", "named", "named")] == [2, 3, 3]
    with Producer(*address) as unclosed:
        unclosed.send("key", b"")
        assert expiries_after("5 hours") == ["close", "idle", "never"]
        assert expiries_after("2 hours") == ["idle", "never"]
    assert count_after_resend("named") == 4
    assert expiries_after("167 hours") == ["idle", "never"], "the resend restarts the period"
    assert expiries_after("2 hours") == ["never"]
    assert [count_after_resend(name) for name in ("sink", "named")] == [4, 5]
    admin.delete_producer(topic, "sink")
    assert [count_after_resend("sink") for _ in range(2)] == [6, 6]
