"""Commands for layouts, policies and entire namespaces."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from typing import IO, Any

import pytest

from launch.processes.process import ManagedProcess
from tests.support.cli import Command
from tests.support.paths import ROOT
from tests.support.processes import LiveNode, ProcessFactory, token
from tests.support.scaling import evaluate_at_rate, record_history

pytestmark = pytest.mark.slow

_numbers = count(1)


@pytest.fixture
def topic(command: Command) -> str:
    name = f"public/default/layout-{next(_numbers)}"
    assert command("topics", "create", name, "-s", "2").status == 0
    assert command("autoscale", "set-policy", name, "enabled=false").status == 0
    return name


@contextmanager
def running(live_node: LiveNode, *arguments: str) -> Iterator[IO[str]]:
    """Run a command in a subprocess and yield its stdout."""
    environment = {**os.environ, "SCALABLE_URL": live_node.url, "SCALABLE_TOKEN": live_node.admin_token}
    command = [sys.executable, "-m", "scalable.cli", "-o", "json", *arguments]
    with subprocess.Popen(command, env=environment, cwd=ROOT, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        try:
            yield process.stdout
        finally:
            process.terminate()


def _body(command: Command, *arguments: str) -> Any:
    result = command("-o", "json", *arguments)
    assert result.status == 0, result
    return result.body


@pytest.mark.nightly
def test_previews_change_nothing(command: Command, topic: str) -> None:
    before = _body(command, "topics", "get-metadata", topic)
    split = _body(command, "segments", "split", topic, "-s", "0", "--boundary", "100", "--preview")
    assert [each["hashRange"]["start"] for each in split["children"]] == [0, 100]
    merge = _body(command, "segments", "merge", topic, "-s", "0", "-s", "1", "--preview")
    assert (merge["kind"], len(merge["children"])) == ("MERGE", 1)
    rebucket = _body(command, "segments", "rebucket", topic, "-s", "1", "--buckets", "4", "--preview")
    assert len(rebucket["children"][0]["entryBucketSplits"]) == 3
    assert _body(command, "topics", "get-metadata", topic) == before
    assert "0000-0063" in command("segments", "split", topic, "-s", "0", "--boundary", "100", "--preview").out
    stale = command(
        "-o", "json", "segments", "merge", topic, "-s", "0", "-s", "1", "--preview", "--expected-epoch", "7"
    )
    assert stale.error["code"] == "epoch_mismatch"


@pytest.mark.nightly
def test_explain_lists_the_obstacles_of_an_active_segment(command: Command, topic: str) -> None:
    (obstacle, *_) = _body(command, "segments", "explain", topic, "-s", "0")["obstacles"]
    assert obstacle["text"] in command("segments", "explain", topic, "-s", "0").out


@pytest.mark.nightly
def test_locate_key_before_and_after_split(
    command: Command, topic: str, celery_worker_process: ManagedProcess
) -> None:
    command("subscriptions", "create", topic, "-s", "reader")
    first = _body(command, "topics", "locate", topic, "key")["segment"]["segmentId"]
    created = _body(command, "topics", "get-metadata", topic)["createdAtMs"]
    assert command("segments", "split", topic, "-s", str(first)).status == 0
    located = _body(command, "topics", "locate", topic, "key")
    assert located["segment"]["segmentId"] > 1
    assert located["lineage"][0]["segmentId"] == first
    assert set(located["subscriptions"]) == {"reader"}
    assert "reader" in command("topics", "locate", topic, "key").out
    long_ago = _body(command, "topics", "locate", topic, "key", "--at", "2020-01-01T00:00:00Z")
    assert long_ago["segment"] is None
    assert created > long_ago["atTimeMs"]
    lineage = _body(command, "topics", "lineage", topic)
    assert {(each["parentId"], each["childId"]) for each in lineage["edges"]} == {(first, 2), (first, 3)}
    assert command("topics", "lineage", topic).out.count("ACTIVE") == 3
    assert _body(command, "segments", "list-pruned", topic) == []


@pytest.mark.nightly
def test_segment_stats_and_loads(command: Command, topic: str) -> None:
    command("produce", topic, "-m", "a", "-k", "key")
    segment = str(_body(command, "topics", "locate", topic, "key")["segment"]["segmentId"])
    assert _body(command, "segments", "stats", topic, "-s", segment)["endOffset"] == 1
    name = _body(command, "segments", "stats", topic, "-s", segment)["name"]
    assert _body(command, "segments", "stats", name)["endOffset"] == 1
    former = command("-o", "json", "segments", "stats", name.replace("ffff", "fffe").replace("7fff", "7ffe"))
    assert (former.status, former.error["code"]) == (1, "segment_not_found")
    for arguments in ((topic,), (name, "-s", segment), ("segment://public/default/x",)):
        assert command("segments", "stats", *arguments).status == 2
    absent = command("-o", "json", "segments", "stats", topic, "-s", "77")
    assert (absent.status, absent.error["code"]) == (1, "segment_not_found")
    assert _body(command, "topics", "positions", topic)["segments"]
    assert _body(command, "topics", "loads", topic)["known"] in (True, False)
    assert command("topics", "loads", topic).status == 0
    assert _body(command, "segments", "load-map", topic)["rows"] == []
    assert _body(command, "segments", "backlogs", topic)[0]["segmentId"] == 0
    assert _body(command, "topics", "load-history", topic, "--last", "10min") == []


@pytest.mark.nightly
@pytest.mark.parametrize("scheme", ["", "topic://", "persistent://"])
def test_migrate_requires_a_cluster(command: Command, topic: str, scheme: str) -> None:
    rejected = command("-o", "json", "topics", "migrate", f"{scheme}{topic}-old")
    assert (rejected.status, rejected.error["code"]) == (1, "pulsar_not_configured")


@pytest.mark.nightly
@pytest.mark.parametrize(
    "schemes", ["persistent://topic://", "persistent://persistent://", "topic://persistent://"]
)
def test_name_with_two_schemes_is_rejected(command: Command, topic: str, schemes: str) -> None:
    rejected = command("-o", "json", "topics", "migrate", schemes + topic)
    assert rejected.status == 2


@pytest.mark.nightly
def test_retry_aborted_operation(command: Command, topic: str) -> None:
    started = _body(command, "segments", "split", topic, "-s", "0", "--no-wait")["operationId"]
    assert _body(command, "operations", "abort", topic, started)["outcome"] == "ABORTED"
    again = _body(command, "operations", "retry", topic, started, "--no-wait")
    assert again["kind"] == "SPLIT"
    assert again["operationId"] != started
    assert _body(command, "operations", "abort", topic, again["operationId"])["outcome"] == "ABORTED"
    assert _body(command, "operations", "list", topic, "--unfinished") == []


@pytest.mark.nightly
@pytest.mark.parametrize("value", ["NaN", "Infinity", "-Infinity", "1e400", "many", ""])
@pytest.mark.parametrize(
    "argv",
    [
        ("autoscale", "set-policy"),
        (
            "autoscale",
            "preview",
        ),
    ],
    ids=" ".join,
)
def test_non_numeric_threshold_is_rejected(
    command: Command, topic: str, argv: tuple[str, ...], value: str
) -> None:
    """Includes NaN and infinity, which JSON cannot represent."""
    rejected = command(*argv, topic, f"splitMsgRateInThreshold={value}")
    assert rejected.status == 1
    assert "[malformed_policy]" in rejected.err


@pytest.mark.nightly
def test_simulate_a_policy_and_search_activity(transactional_db: None, command: Command) -> None:
    assert command("topics", "create", "simulated").status == 0
    assert _body(command, "autoscale", "simulate", "simulated") == {}
    record_history("simulated", [16_000] * 3)
    assert "proposed" in command("autoscale", "simulate", "simulated", "--window", "3600s").out
    result = _body(command, "autoscale", "simulate", "simulated", "enabled=false")
    assert (result["current"]["splits"], result["proposed"]["splits"]) == (1, 0)
    evaluate_at_rate("simulated", 16_000)
    assert "simulated" in command("autoscale", "search", "--kind", "SPLIT").out
    assert "simulated" in command("operations", "search", "public/default").out
    preview = _body(command, "autoscale", "effective-policy", "public/default", "maxSegments=9")
    assert preview["policy"]["maxSegments"] == 9


@pytest.mark.nightly
def test_topic_and_namespace_policies(command: Command, topic: str) -> None:
    namespace = "public/default"
    assert command("autoscale", "set-policy", namespace, "maxSegments=9").status == 0
    assert _body(command, "autoscale", "get-policy", namespace) == {"maxSegments": 9}
    assert _body(command, "autoscale", "effective-policy", topic)["policy"]["maxSegments"] == 9
    assert command("autoscale", "set-policy", namespace, "minSegments=2", "--merge").status == 0
    assert _body(command, "autoscale", "get-policy", namespace) == {"maxSegments": 9, "minSegments": 2}
    assert command("autoscale", "remove-policy", namespace).status == 0
    assert _body(command, "autoscale", "get-policy", namespace) == {}
    for place in (namespace, topic):
        assert command("retention", "set", place, "--time", "1h").status == 0
        assert _body(command, "retention", "get", place)["retentionSeconds"] == 3_600
        assert command("retention", "remove", place).status == 0
        assert _body(command, "retention", "get", place)["retentionSeconds"] is None
    assert command("retention", "set", topic, "--forever").status == 0
    assert _body(command, "retention", "get", topic)["effective"]["value"] == -1
    assert _body(command, "namespaces", "get", namespace)


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize(
    "change",
    [
        ("topics", "delete", "--yes"),
        ("autoscale", "set-policy", "maxSegments=8"),
        ("autoscale", "remove-policy"),
        ("topics", "properties", "set", "team=sales"),
        ("segments", "split", "-s", "0"),
        ("segments", "merge", "-s", "0", "-s", "1"),
        ("segments", "rebucket", "-s", "0", "--buckets", "8"),
    ],
)
def test_stale_expected_epoch_is_rejected(command: Command, topic: str, change: tuple[str, ...]) -> None:
    before = _body(command, "topics", "get-metadata", topic)
    depth = 3 if change[1] == "properties" else 2
    stale = command("-o", "json", *change[:depth], topic, *change[depth:], "--expected-epoch", "7")
    assert (stale.status, stale.error["code"]) == (1, "epoch_mismatch")
    assert _body(command, "topics", "get-metadata", topic) == before


@pytest.mark.nightly
def test_expected_epoch_is_rejected_for_namespace(offline_command: Command) -> None:
    rejected = offline_command(
        "--token", "t", "autoscale", "remove-policy", "public/default", "--expected-epoch", "1"
    )
    assert rejected.status == 2


@pytest.mark.nightly
def test_set_and_filter_by_properties(command: Command, topic: str) -> None:
    assert command("topics", "properties", "set", topic, "team=sales", "tier=1").status == 0
    assert _body(command, "topics", "properties", "get", topic) == {"team": "sales", "tier": "1"}
    name = topic.rpartition("/")[2]
    found = _body(command, "topics", "find", "public/default", "-p", "team=sales", "--sort", "created")
    assert [each["name"] for each in found["topics"]] == [name]
    assert name in command("topics", "find", "public/default", "--search", name.upper()).out
    stale = command("-o", "json", "topics", "properties", "set", topic, "--clear", "--expected-epoch", "7")
    assert (stale.status, stale.error["code"]) == (1, "epoch_mismatch")
    assert command("topics", "properties", "set", topic, "--clear").status == 0
    assert _body(command, "topics", "properties", "get", topic) == {}


@pytest.mark.nightly
def test_node_commands(command: Command, topic: str) -> None:
    command("produce", topic, "-m", "a")
    node = _body(command, "nodes", "list")[0]
    assert node["alive"]
    assert isinstance(_body(command, "nodes", "topics", node["nodeId"]), list)
    assert command("nodes", "moves").status == 0
    absent = command("-o", "json", "nodes", "topics", "00000000-0000-0000-0000-000000000000")
    assert (absent.status, absent.error["code"]) == (1, "node_not_found")
    assert "scalable_node_ready" in command("nodes", "metrics").out


@pytest.mark.nightly
def test_watch_namespace(command: Command, live_node: LiveNode) -> None:
    command("namespaces", "create", "public/followed")
    command("topics", "create", "public/followed/a", "-p", "team=sales")
    command("topics", "create", "public/followed/other")
    with running(live_node, "namespaces", "watch", "public/followed", "-p", "team=sales") as printed:
        first = json.loads(printed.readline())
        assert first == {"removed": [], "added": ["topic://public/followed/a"]}
        command("topics", "create", "public/followed/b", "-p", "team=sales")
        assert json.loads(printed.readline()) == {"removed": [], "added": ["topic://public/followed/b"]}
        command("topics", "properties", "set", "public/followed/a", "team=legal")
        assert json.loads(printed.readline()) == {"removed": ["topic://public/followed/a"], "added": []}
    lines = command("namespaces", "watch", "public/followed", "-p", "team=sales", "--for", "1s")
    assert (lines.status, lines.out) == (0, "+ topic://public/followed/b\n")
    absent = command("-o", "json", "namespaces", "watch", "public/nowhere")
    assert (absent.status, absent.error["code"]) == (1, "namespace_not_found")


@pytest.mark.nightly
@pytest.mark.parametrize("kind", ["stream", "queue"])
def test_consume_namespace(command: Command, kind: str) -> None:
    command("namespaces", "create", "public/many")
    for name, team in (("a", "sales"), ("b", "sales"), ("c", "legal")):
        command("topics", "create", f"public/many/{name}", "-p", f"team={team}")
        command("produce", f"public/many/{name}", "-m", f"of {name}")
    arguments = ("consume", "-s", "all", "--namespace", "public/many", "-p", "team=sales", "--type", kind)
    read = command("-o", "json", *arguments, "-n", "2")
    messages = [json.loads(line) for line in read.out.splitlines()]
    assert {(each["topic"], each["value"]) for each in messages} == {
        ("topic://public/many/a", "of a"),
        ("topic://public/many/b", "of b"),
    }
    command("produce", "public/many/b", "-m", "more", "-k", "key")
    line = command(*arguments, "-n", "1").out
    assert line.split("\t")[0] == "topic://public/many/b"
    assert line.split("\t")[2:] == ["key", "more\n"]
    rejected = command(*arguments, "--from", "earliest", "-n", "1", "--idle", "1s")
    assert (rejected.status, rejected.out) == (0, "")


@pytest.mark.nightly
@pytest.mark.parametrize("kind", ["stream", "queue"])
def test_consume_fails_if_no_topic_is_readable(
    command: Command, kind: str, processes: ProcessFactory
) -> None:
    """Otherwise the command would wait forever, or exit successfully with --idle."""
    command("namespaces", "create", "public/shut")
    command("topics", "create", "public/shut/a")
    command("topics", "create", "public/shut/b")
    command("permissions", "grant", "public/shut", "viewer", "lookup")
    arguments = ("consume", "-s", "all", "--namespace", "public/shut", "--type", kind)
    rejected = command("--token", token("viewer"), "-o", "json", *arguments)
    assert (rejected.status, rejected.error["code"]) == (4, "forbidden")
    read_only = processes.node(SCALABLE_READ_ONLY="true")
    for options in ((), ("-n", "1"), ("--idle", "1s")):
        rejected = command("--url", read_only.url, "-o", "json", *arguments, *options)
        assert (rejected.status, rejected.out, rejected.error["code"]) == (1, "", "read_only")


@pytest.mark.nightly
def test_consume_reports_failed_topic_on_exit(command: Command) -> None:
    """One topic already has a subscription of a different type."""
    command("namespaces", "create", "public/mixed")
    for name in "ab":
        command("topics", "create", f"public/mixed/{name}")
        command("produce", f"public/mixed/{name}", "-m", f"of {name}")
    command("subscriptions", "create", "public/mixed/b", "-s", "all", "--type", "queue")
    arguments = ("-o", "json", "consume", "-s", "all", "--namespace", "public/mixed")
    read = command(*arguments, "-n", "1")
    assert [json.loads(line)["value"] for line in read.out.splitlines()] == ["of a"]
    idle = command(*arguments, "--idle", "1s")
    assert (idle.status, idle.error["code"]) == (1, "subscription_type_mismatch")
