"""The transactional sink. The tests call the writer as Spark would, to choose the order of events."""

import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import pyarrow as pa
import pytest
from pyspark import TaskContext
from pyspark.sql.pandas.types import from_arrow_schema

from scalable.client import Admin, AsyncProducer, TransactionAborted
from scalable.domain.operations import OperationKind
from scalable.spark.sink import PART, TopicStreamWriter, TopicWriter, WriteResult
from scalable.spark.source import ScalableTopicSource
from tests.support.client.topic_reader import stored_records
from tests.support.processes import LiveNode
from tests.support.topology import drive, make_topic, request

pytestmark = pytest.mark.slow

SCHEMA = pa.schema(
    {"key": pa.string(), "value": pa.string(), PART: pa.struct({"part": pa.int32(), "parts": pa.int32()})}
)


class Query:
    def __init__(self, node: LiveNode, admin: Admin, checkpoint: Path) -> None:
        self.admin, self.topic = admin, make_topic(segments=1)
        (checkpoint / "metadata").write_text(json.dumps({"id": "query"}))
        self._options = {
            "url": node.url,
            "token": node.admin_token,
            "topic": str(self.topic.name),
            "checkpointLocation": str(checkpoint),
            "transactional": "true",
            "orderBy": "key",
        }

    def start_driver(self, **options: str) -> TopicStreamWriter:
        source = ScalableTopicSource({**self._options, **options})
        return source.streamWriter(from_arrow_schema(SCHEMA), overwrite=False)

    def start_batch(self, **options: str) -> TopicWriter:
        source = ScalableTopicSource({**self._options, "producer": "nightly", **options})
        return source.writer(from_arrow_schema(SCHEMA), overwrite=False)

    def visible(self) -> str:
        return "".join(sorted(str(record.key) for record in stored_records(self.admin, str(self.topic.name))))


@pytest.fixture
def query(live_node: LiveNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Query]:
    monkeypatch.setenv("SPARK_LOCAL_DIRS", str(tmp_path))
    with Admin(live_node.url, live_node.admin_token) as admin:
        yield Query(live_node, admin, tmp_path)


def run_task(
    driver: TopicStreamWriter | TopicWriter,
    part: int,
    keys: str,
    *,
    epoch: int | None = 0,
    query_id: str = "query",
    call: int = 0,
) -> WriteResult:
    """`epoch` is the micro-batch that runs the task, or None outside a stream. A replay is a new `call`."""
    properties = (
        {}
        if epoch is None
        else {
            "sql.streaming.queryId": query_id,
            "streaming.sql.batchId": str(epoch),
            "spark.sql.execution.root.id": str(call),
        }
    )
    task = SimpleNamespace(partitionId=lambda: part, getLocalProperty=properties.get)
    rows = [{"key": key, "value": "", PART: {"part": part, "parts": 2}} for key in keys]
    with patch.object(TaskContext, "get", return_value=task):
        return driver.write(iter([pa.RecordBatch.from_pylist(rows, SCHEMA)]))


def test_retried_and_late_tasks_add_no_duplicates(query: Query) -> None:
    driver = query.start_driver()
    run_task(driver, 0, "ab")  # The task dies halfway.
    drive(request(OperationKind.SPLIT, query.topic))
    retried, other = run_task(driver, 0, "dcba"), run_task(driver, 1, "xy")
    assert query.visible() == ""
    driver.commit([retried, other], 0)
    following = run_task(driver, 0, "e", epoch=1)
    run_task(driver, 1, "xy")
    driver.commit([following], 1)
    assert query.visible() == "abcdexy"
    with pytest.raises(ValueError, match="Use the latest checkpoint"):
        run_task(driver, 1, "xy")


def test_restarted_driver_rewrites_an_aborted_epoch_and_skips_a_committed_one(query: Query) -> None:
    first, second, third = (query.start_driver() for _ in range(3))
    abandoned, rewritten = run_task(first, 0, "ab"), run_task(second, 0, "abc")
    with pytest.raises(TransactionAborted):
        first.commit([abandoned], 0)
    second.commit([rewritten], 0)
    third.commit([run_task(third, 0, "abcd")], 0)
    assert query.visible() == "abc"


def test_epoch_that_spans_two_attempts_is_not_committed(query: Query) -> None:
    driver = query.start_driver()
    early = run_task(driver, 0, "ab")
    query.admin.abort_transaction(str(early.transaction_id))
    with pytest.raises(RuntimeError, match="not committed"):
        driver.commit([early, run_task(driver, 1, "xy")], 0)
    driver.abort([None, None], 0)
    assert (query.visible(), query.admin.list_transactions(state="OPEN")) == ("", [])


@pytest.mark.parametrize("transactional", ["true", "false"])
def test_named_batch_refuses_other_rows_in_the_same_epoch(query: Query, transactional: str) -> None:
    def write(keys: str, **options: str) -> None:
        driver = query.start_batch(transactional=transactional, **options)
        driver.commit([run_task(driver, 0, keys, epoch=None)])

    write("ab")
    write("ba")
    for other in ("a", "cd", "abc"):
        with pytest.raises(ValueError, match="Producer nightly has already written other rows"):
            write(other)
    write("cd", epoch="1")
    write("cd", epoch="1")
    with pytest.raises(ValueError, match="epoch"):
        write("ef")
    assert query.visible() == "abcd"


@pytest.mark.nightly
@pytest.mark.parametrize(("transactional", "stored"), [("true", "abz"), ("false", "abcdz")])
def test_foreach_batch_gets_past_a_replay_that_differs(
    query: Query, caplog: pytest.LogCaptureFixture, transactional: str, stored: str
) -> None:
    for call, (epoch, keys) in enumerate([(0, "ab"), (0, "cd"), (0, "cd"), (2, "z")]):
        driver = query.start_batch(transactional=transactional, epoch=str(epoch))
        driver.commit([run_task(driver, 0, keys, epoch=epoch, call=call)])
    with pytest.raises(ValueError, match="other rows"):  # The option epoch does not follow the stream.
        driver.commit([run_task(driver, 0, "y", epoch=3)])
    assert query.visible() == stored
    assert "other rows" in caplog.text


def test_foreach_batch_does_not_skip_another_write_as_a_replay(query: Query) -> None:
    def write(keys: str, *, call: int, query_id: str = "query", producer: str = "totals") -> None:
        driver = query.start_batch(epoch="3", producer=producer)
        driver.commit([run_task(driver, 0, keys, epoch=3, query_id=query_id, call=call)])

    for call, first in enumerate(["ab", "ab", "ac"]):  # A restart must not get past the refusal.
        write(first, call=call)
        with pytest.raises(ValueError, match="each write of a micro-batch its own producer"):
            write("x", call=call)
        with pytest.raises(ValueError, match="each new checkpoint, its own producer"):
            write("y", call=call, query_id="other")
    write("ad", call=3)
    write("x", call=3, producer="alerts")
    assert query.visible() == "abx"


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("winning_part", [0, 1])
@pytest.mark.parametrize("epoch", [0, None], ids=["foreach_batch", "batch"])
def test_write_that_lost_its_epoch_to_another_is_not_a_replay(
    query: Query, epoch: int | None, winning_part: int
) -> None:
    loser, winner, restarted = (query.start_batch() for _ in range(3))
    fenced = run_task(loser, 0, "ab", epoch=epoch)
    winner.commit([run_task(winner, winning_part, "x", epoch=epoch, query_id="other")])
    with pytest.raises(TransactionAborted):
        loser.commit([fenced])
    with pytest.raises(ValueError, match="its own producer name"):
        restarted.commit([run_task(restarted, 0, "ab", epoch=epoch, call=1)])
    winner.commit([run_task(winner, winning_part, "x", epoch=epoch, query_id="other", call=1)])
    assert query.visible() == "x"


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("is_stream", [True, False])
def test_rows_of_an_earlier_epoch_are_not_a_replay(query: Query, is_stream: bool) -> None:
    def write(epoch: int, part: int, keys: str) -> None:
        driver = query.start_batch(epoch=str(epoch))
        driver.commit([run_task(driver, part, keys, epoch=epoch if is_stream else None, call=epoch)])

    write(0, 0, "ab")
    write(1, 1, "x")
    write(1, 1, "x")
    with pytest.raises(ValueError, match="its own producer name"):
        write(1, 0, "ab")
    assert query.visible() == "abx"


@pytest.mark.nightly
def test_aborted_rows_of_a_later_epoch_are_not_a_replay(query: Query) -> None:
    first, later, mistaken = (query.start_batch(epoch=epoch) for epoch in "010")
    first.commit([run_task(first, 0, "a", epoch=None)])
    later.abort([run_task(later, 0, "b", epoch=None)])
    with pytest.raises(ValueError, match="a higher value of the option epoch"):
        mistaken.commit([run_task(mistaken, 0, "b", epoch=None)])


@pytest.mark.nightly
def test_epoch_that_version_0_3_committed_is_replayed_without_duplicates(query: Query) -> None:
    for epoch, keys in enumerate("abc"):  # The job is upgraded, rolled back and upgraded again.
        driver, restarted = (query.start_batch(epoch=str(epoch)) for _ in range(2))
        result = run_task(driver, 0, keys, epoch=epoch)
        if epoch == 1:
            driver.commit([result])
        else:  # The driver of 0.3 records nothing.
            query.admin.commit_transaction(str(result.transaction_id))
        restarted.commit([run_task(restarted, 0, keys, epoch=epoch, call=1)])
    assert query.visible() == "abc"


def test_write_without_transactions_fails_if_another_overtakes_it(query: Query) -> None:
    slow, fast = (query.start_batch(transactional="false", epoch=epoch) for epoch in "01")
    submit = AsyncProducer.submit_batch

    def submit_late(*args: Any, **kwargs: Any) -> Any:
        with patch.object(AsyncProducer, "submit_batch", submit), ThreadPoolExecutor() as thread:
            thread.submit(run_task, fast, 0, "x", epoch=1, query_id="other").result()
        return submit(*args, **kwargs)

    with (
        patch.object(AsyncProducer, "submit_batch", submit_late),
        pytest.raises(ValueError, match="at the same time"),
    ):
        run_task(slow, 0, "ab")
    assert query.visible() == "x"


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("replayed", ["c", "cd", "0ab"])
def test_stream_without_transactions_loses_no_row_of_a_replay_that_differs(
    query: Query, caplog: pytest.LogCaptureFixture, replayed: str
) -> None:
    driver = query.start_driver(transactional="false")
    for keys in ("ab", "ba", replayed, replayed):
        run_task(driver, 0, keys)
    run_task(driver, 0, "z", epoch=1)
    assert query.visible() == "".join(sorted(f"ab{replayed}z"))
    assert "some may be stored twice" in caplog.text
