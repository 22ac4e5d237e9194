"""Validation of each argument of `send`."""

import inspect
from datetime import UTC, date, datetime, timedelta, tzinfo
from typing import Any

import pytest

from scalable.client import Admin, AsyncProducer
from scalable.domain.errors import BatchInvalid, MessageTooLarge
from tests.support.processes import LiveNode


class NaiveZone(tzinfo):
    """A time zone without a UTC offset."""

    def utcoffset(self, dt: datetime | None, /) -> None:
        return None

    def dst(self, dt: datetime | None, /) -> None:
        return None

    def tzname(self, dt: datetime | None, /) -> None:
        return None


BIGINT = 2**63
INVALID_OPTIONS: dict[str, tuple[Any, ...]] = {
    "properties": ("text", ["a"], {"a": 1}, {1: "a"}, {"a": None}, {"\ud800": "a"}, {"a": "x" * 65_536}),
    "event_time_ms": (None, "5", 5.0, float("nan"), BIGINT, -BIGINT - 1, datetime.now(UTC)),
    "sequence": ("5", 5.0, float("nan"), -1, BIGINT, [1]),
    "deliver_at": (
        5,
        "2026-01-01",
        date(2026, 1, 1),
        timedelta(1),
        datetime(2026, 1, 1),
        datetime(2026, 1, 1, tzinfo=NaiveZone()),
        datetime(1969, 12, 31, tzinfo=UTC),
        datetime.min.replace(tzinfo=UTC),
    ),
    "deliver_after": (5, 0.5, "5", datetime.now(UTC), timedelta.max, timedelta.min, timedelta(-40_000)),
    "schema_version": ("0", 0.0, -1, 2**31),
}
INVALID_ARGUMENTS: dict[str, tuple[Any, ...]] = {
    "key": (5, b"k", ["k"], "\ud800", "k" * 65_536),
    "value": ("\ud800", 5, {}, [1]),
}


def test_every_option_is_covered() -> None:
    parameters = inspect.signature(AsyncProducer.send).parameters.keys() - {"self"}
    assert INVALID_OPTIONS.keys() | INVALID_ARGUMENTS.keys() | {"transaction"} == parameters


@pytest.mark.nightly
async def test_invalid_arguments_are_rejected_before_sending(
    live_node: LiveNode, admin: Admin, topic: str
) -> None:
    cases = [
        (name, value)
        for table in (INVALID_OPTIONS, INVALID_ARGUMENTS)
        for name in table
        for value in table[name]
    ]
    async with AsyncProducer(live_node.url, topic, live_node.admin_token) as producer:
        for name, value in cases:
            message = {"key": "k", "value": b"v", name: value}
            with pytest.raises((BatchInvalid, MessageTooLarge)):
                await producer.send(message.pop("key"), message.pop("value"), **message)
        transaction_id: Any = "0" * 32
        with pytest.raises(TypeError, match="join"):
            await producer.send("k", b"v", transaction=transaction_id)
        await producer.send("k", b"v", deliver_at=datetime.max.replace(tzinfo=UTC))
        await producer.send("k", b"v", deliver_after=timedelta(0), event_time_ms=-BIGINT)
    ends = [each["endOffset"] for each in admin.get_positions(topic)["segments"].values()]
    assert sum(ends) == 2
