"""The choice between the hosts of a database URL. `test_failover.py` runs it with real servers."""

from datetime import UTC, datetime

import psycopg
import pytest

from launch.ports import HOST, free_port
from scalable.db.backend.deadlines import Server, WatchedConnection
from scalable.db.backend.hosts import list_candidates

PARAMETERS = {"host": f"{HOST},{HOST}", "port": "1,2", "target_session_attrs": "read-write"}


def test_last_primary_goes_first_if_the_url_asks_for_the_primary() -> None:
    first, second = list_candidates(PARAMETERS, None)
    assert (first["port"], second["port"]) == ("1", "2")
    assert list_candidates(PARAMETERS, second) == [second, first]
    assert list_candidates(PARAMETERS | {"target_session_attrs": "any"}, second) == []


def test_another_start_time_is_a_failover_whatever_the_host() -> None:
    server, (first, second) = Server(), list_candidates(PARAMETERS, None)
    for host, start_day, failovers in ((first, 1, 0), (second, 1, 0), (second, 2, 1), (first, 3, 2)):
        assert server.record_primary(host, datetime(2026, 1, start_day, tzinfo=UTC)) == failovers


def test_error_gives_the_reason_of_each_host() -> None:
    first, second = free_port(), free_port()
    with pytest.raises(psycopg.OperationalError, match=rf"(?s){first} failed.*{second} failed"):
        WatchedConnection.connect(**PARAMETERS | {"port": f"{first},{second}"})
