"""Inspect, split and consume a topic that has messages and recorded load."""

from dataclasses import replace
from unittest.mock import patch

import pytest

from scalable.client import AsyncStreamConsumer, Producer
from scalable.services.operations.executor import drive_operation
from tests.support.cli import Command, Result
from tests.support.scaling import record_history

pytestmark = pytest.mark.slow


@pytest.mark.nightly
def test_inspect_split_and_consume(transactional_db: None, command: Command) -> None:
    def run(line: str) -> Result:
        result = command(*line.split())
        assert result.status == 0, result.err
        return result

    run("topics create busy -s 1")
    run("autoscale set-policy busy enabled=false")
    with Producer(topic="busy", name="importer") as producer:
        for sequence in range(3):
            producer.send("k", f"order-{sequence}", sequence=sequence)
        checkpoint = producer.checkpoint()

    assert "Acknowledged" in run("topics acknowledge-loss busy").err
    assert "No rollback" in run(f"topics verify-checkpoint busy {checkpoint.to_text()}").err
    lost = replace(checkpoint, timeline=checkpoint.timeline + 1).to_text()
    assert "database_rolled_back" in command("-o", "json", "topics", "verify-checkpoint", "busy", lost).err

    (state,) = run("-o json producers list busy").body
    assert (state["producerName"], state["lastSequence"]) == ("importer", 2)
    assert "importer" in run("producers list busy").out
    run("producers delete busy importer --yes")
    assert run("-o json producers list busy").body == []

    initialize = AsyncStreamConsumer.__init__
    with patch.object(AsyncStreamConsumer, "__init__", autospec=True, side_effect=initialize) as spy:
        assert "order-0" in run("consume busy -s s -n 1 --max-poll-interval 7min").out
    assert spy.call_args.kwargs["max_poll_interval_seconds"] == 420
    assert "between 0.1s and 7d" in command("consume", "busy", "-s", "s", "--max-poll-interval", "8d").err

    (backlog,) = run("-o json segments backlogs busy").body
    assert (backlog["segmentId"], backlog["msgBacklog"]) == (0, 2)
    assert run("segments backlogs busy").out

    record_history("busy", [5_750], busy_parts=8)
    assert "50%" in run("segments load-map busy").out
    assert run("-o json segments load-map busy --window 10min").body["rows"]

    # All load is in the first quarter of the hash range, so the boundary is at one eighth.
    operation = run("-o json segments split busy -s 0 --by-load 2 --no-wait").body
    drive_operation(operation_id=operation["operationId"], runner="test")
    assert run("-o json segments stats busy -s 1").body["name"].endswith("/0000-1fff-1")
