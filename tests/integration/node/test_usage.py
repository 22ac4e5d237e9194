"""A node's measurements of itself and of the database."""

import asyncio
import time

import pytest
from django.db import connection, transaction

from scalable.client import Admin, Producer
from scalable.metadata.cluster import DatabaseStatistics
from scalable.node.cpu_accounting import APPEND_GROUP_US, STORED_BATCH_US, WorkLedger
from scalable.node.usage import PROBE_SECONDS, UsageMeter
from tests.support.metrics import read_metric
from tests.support.processes import LiveNode
from tests.support.waiting import wait_until

TOPIC = "topic://public/default/busy"


async def test_blocked_event_loop_is_measured() -> None:
    meter = UsageMeter()
    asyncio.get_running_loop().call_soon(time.sleep, PROBE_SECONDS + 0.1)
    await meter.measure_node(window_seconds=0)
    assert meter.latest is not None
    assert meter.latest.loop_delay_ms >= 100


def test_topics_share_the_cost_of_an_append_statement() -> None:
    ledger = WorkLedger()
    ledger.add_append_group()
    ledger.add_stored(1, "segments", 0, 0)
    ledger.add_stored(2, "classic", 0, 0)

    each_us = STORED_BATCH_US + APPEND_GROUP_US / 2
    assert ledger.take_topics() == {(1, "segments"): each_us, (2, "classic"): each_us}
    assert not ledger.take_topics()


@pytest.mark.django_db
def test_database_counters_need_no_privileges() -> None:
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("SET LOCAL ROLE pg_database_owner")
        counters = DatabaseStatistics().read_counters()
        assert counters.commits is not None
        assert counters.wal_bytes
        transaction.set_rollback(True)


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("code", ["insufficient_privilege", "feature_not_supported"])
def test_refused_statistic_is_unknown_and_is_not_read_again(code: str) -> None:
    statistics = DatabaseStatistics()
    with connection.cursor() as cursor:
        # A temporary view hides the one in the catalog.
        cursor.execute(
            f"CREATE FUNCTION pg_temp.refuse() RETURNS int LANGUAGE plpgsql AS 'BEGIN RAISE {code}; END';"
            "CREATE TEMPORARY VIEW pg_stat_wal AS SELECT pg_temp.refuse() AS wal_bytes"
        )
        try:
            first = statistics.read_counters()
        finally:
            cursor.execute("DISCARD TEMP")

    rates = statistics.read_counters().rates_since(first)
    assert rates is not None
    assert (rates.commit_rate is None, rates.wal_byte_rate) == (False, None)
    assert statistics.read_counters().wal_bytes is None


@pytest.mark.nightly
@pytest.mark.slow
def test_node_reports_its_traffic_and_the_database_rates(live_node: LiveNode) -> None:
    def is_reported() -> bool:
        producer.send("key", b"value")
        (usage,) = (each["usage"] for each in admin.list_nodes() if each["url"] == live_node.url)
        database = admin.get_health()["database"]
        if not (usage and database):
            return False
        return all([usage["cpuRatio"], usage["connections"], usage["msgRateIn"], *database.values()])

    with Admin(live_node.url, live_node.admin_token) as admin:
        admin.create_topic(TOPIC)
        with Producer(live_node.url, TOPIC, live_node.admin_token) as producer:
            wait_until(is_reported)
            for name in ("node_connections", "event_loop_delay_seconds_count", "database_commits_total"):
                assert read_metric(live_node, f"scalable_{name}") > 0
