"""CLI configuration, errors, produce and consume."""

import io
import json
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import combinations, count
from pathlib import Path

import pytest

from launch.processes.process import ManagedProcess
from scalable.cli.invocation import find_token
from scalable.cli.output import Output
from scalable.cli.root import command as root
from tests.support.cli import Command
from tests.support.paths import ROOT
from tests.support.processes import LiveNode, token

_numbers = count(1)
SCRIPT = Path(sys.executable).with_name("scalable-topics")
NO_FILE = "/dev/null/file"
"""Not even root can create this path."""


@pytest.fixture
def topic(command: Command) -> str:
    name = f"public/default/cli-{next(_numbers)}"
    assert command("topics", "create", name).status == 0
    assert command("autoscale", "set-policy", name, "enabled=false").status == 0
    return name


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_shell_completion(shell: str) -> None:
    environment = {**os.environ, "COMP_WORDS": "scalable-topics top", "COMP_CWORD": "1"}
    if shell == "fish":  # Fish passes the partial word instead of its index.
        environment["COMP_CWORD"] = "top"
    printed = [
        subprocess.run(
            [SCRIPT],
            env={**environment, "_SCALABLE_TOPICS_COMPLETE": f"{shell}_{what}"},
            capture_output=True,
            text=True,
            timeout=60,
            check=True,
        ).stdout
        for what in ("source", "complete")
    ]
    assert "_SCALABLE_TOPICS_COMPLETE" in printed[0]
    assert "topics" in printed[1]


@pytest.mark.nightly
@pytest.mark.slow
def test_console_script_is_installed() -> None:
    version = subprocess.run([SCRIPT, "--version"], capture_output=True, text=True, timeout=60, check=True)
    assert version.stdout.startswith("scalable-topics")


@pytest.mark.parametrize("name", sorted(root.commands))
def test_every_command_has_help(offline_command: Command, name: str) -> None:
    result = offline_command(name, "--help")
    assert result.status == 0
    assert "Usage: scalable-topics" in result.out


@pytest.mark.nightly
@pytest.mark.parametrize(
    "arguments",
    [
        ("topics", "list", "public"),
        ("topics", "list", "public/default", "-p", "novalue"),
        ("topics", "list", "public/default", "--limit", "0"),
        ("topics", "create", "public/default"),
        ("topics", "create", "public/default/../x"),
        ("topics", "create", "public/default/x", "-p", "a=1", "-p", "a=2"),
        ("subscriptions", "seek", "public/default/x", "-s", "sub"),
        ("subscriptions", "seek", "public/default/x", "-s", "sub", "-t", "yesterday"),
        ("subscriptions", "seek", "public/default/x", "-s", "sub", "-t", "2026-01-01T00:00:00"),
        ("subscriptions", "seek", "public/default/x", "-s", "sub", "--checkpoint", "earliest"),
        ("segments", "merge", "public/default/x", "--segment-id-1", "0"),
        ("produce", "public/default/x"),
        ("autoscale", "set-policy", "public/default/x"),
        ("autoscale", "set-policy", "public/default/x", "--json", "[1]"),
        ("autoscale", "set-policy", "public/default/x", "--json", "{"),
        ("autoscale", "set-policy", "public/default/x", "--json", '{"maxSegments": NaN}'),
        ("autoscale", "set-policy", "public/default/x", "maxSegments=8", "maxSegments=9"),
        ("consume", "public/default/x", "-s", "s", "--type", "checkpoint", "--no-ack"),
        ("consume", "-s", "s"),
        ("consume", "public/default/x", "-s", "s", "--namespace", "public/default"),
        ("consume", "public/default/x", "-s", "s", "-p", "a=b"),
        ("consume", "-s", "s", "--namespace", "public/default", "--type", "checkpoint"),
        ("consume", "t", "-s", "s", "--type", "queue", "--exclusive"),
        ("namespaces", "watch", "public"),
        ("retention", "set", "public/default", "--time", "1d", "--forever"),
        ("retention", "set", "public/default/x"),
        ("retention", "get", "public/default/x/y"),
        ("topics", "properties", "set", "public/default/x"),
        ("topics", "properties", "set", "public/default/x", "a=b", "--clear"),
        ("tenants", "update", "acme"),
        ("tenants", "update", "acme", "-r", "boss", "--no-admin-roles"),
        ("permissions", "grant", "public/default/x/y", "role", "consume"),
        ("permissions", "grant", "public", "role"),
        ("permissions", "grant", "public", "role", "everything"),
        ("tokens", "issue", "worker", "--ttl", "soon"),
        ("tokens", "issue", "worker", "--file", NO_FILE),
        ("audit", "list", "--from", "yesterday"),
        ("audit", "export", "--file", NO_FILE),
        ("topics", "locate", "public/default/x", "key", "--at", "2026-01-01T00:00:00"),
        ("--config", NO_FILE, "topics", "list", "public/default"),
        ("--token-file", NO_FILE, "topics", "list", "public/default"),
        *(
            ("--url", url, "topics", "list", "public/default")
            for url in (
                "nonsense",
                "ftp://a",
                "http://",
                "http://[",
                "http://a:x",
                "http://a:99999",
                "http://a,b",
                "http://me:pa55word@a",
                "http://a?b",
                "http://a#b",
            )
        ),
        *(
            ("--token", token, "topics", "list", "public/default")
            for token in ("a\nb", "a b", "\u00e9", "a\x00")
        ),
        *(
            ("--timeout", seconds, "topics", "list", "public/default")
            for seconds in ("-1", "0", "nan", "inf", "1e12", "soon")
        ),
        ("no-such-command",),
    ],
)
def test_invalid_arguments_are_usage_errors(offline_command: Command, arguments: tuple[str, ...]) -> None:
    result = offline_command(*arguments)
    assert result.status == 2, result
    assert not result.out
    json_result = offline_command("-o", "json", *arguments)
    assert (json_result.status, json_result.out, json_result.error["code"]) == (2, "", "usage")
    assert set(json_result.error) == {"code", "reason", "fields", "hint"}
    assert json_result.error["reason"]
    assert "pa55word" not in result.err + json_result.err


@pytest.mark.parametrize("argv", [("-ojson",), ("-o", "json"), ("--output", "json"), ("--output=json",)])
def test_every_spelling_of_json_option_applies_to_errors(
    offline_command: Command, argv: tuple[str, ...]
) -> None:
    assert offline_command(*argv, "no-such-command").error["code"] == "usage"
    assert offline_command(*argv, "topics", "list", "public/default").error["code"] == "unreachable"


@pytest.mark.nightly
def test_server_errors_map_to_exit_statuses(command: Command, topic: str) -> None:
    rejected = command("-o", "json", "topics", "create", topic)
    assert (rejected.status, rejected.error["code"]) == (1, "topic_exists")
    assert set(rejected.error) == {"code", "reason", "fields", "hint"}
    absent = command("topics", "get-metadata", "public/default/absent")
    assert absent.status == 1
    assert "[topic_not_found]" in absent.err
    no_token = command("--token", "x", "-o", "json", "topics", "list", "public/default")
    assert (no_token.status, no_token.error["code"]) == (4, "unauthenticated")
    assert "SCALABLE_TOKEN" in no_token.error["hint"]
    unreachable = command("--url", "http://127.0.0.1:1", "-o", "json", "topics", "list", "public/default")
    assert (unreachable.status, unreachable.error["code"]) == (3, "unreachable")


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize(
    "arguments",
    [
        ("produce", "public/default/quiet", "-m", "a"),
        ("consume", "--namespace", "public/default", "-s", "quiet", "--ack"),
    ],
    ids=lambda arguments: arguments[0],
)
def test_json_error_is_not_mixed_with_logs(command: Command, arguments: tuple[str, ...]) -> None:
    """Uses a subprocess because pytest captures logging."""
    command("topics", "create", "public/default/quiet")
    command("permissions", "grant", "public/default", "onlooker", "lookup")
    environment = {**os.environ, "SCALABLE_TOKEN": token("onlooker")}
    run = [sys.executable, "-m", "scalable.cli", "-o", "json", *arguments]
    done = subprocess.run(
        run, env=environment, cwd=ROOT, capture_output=True, text=True, timeout=60, check=False
    )
    assert (done.returncode, json.loads(done.stderr)["code"]) == (4, "forbidden")


def test_delete_requires_confirmation(command: Command, topic: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.stdin", io.StringIO("n\n"))
    assert command("topics", "delete", topic).status == 130
    assert command("topics", "get-metadata", topic).status == 0
    assert command("topics", "delete", topic, "--yes").status == 0
    assert command("topics", "get-metadata", topic).status == 1


def test_config_file_sets_url_and_token(
    command: Command, live_node: LiveNode, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.delenv("SCALABLE_TOKEN")
    monkeypatch.delenv("SCALABLE_URL")
    config = tmp_path / "config.toml"
    config.write_text(f'url = "{live_node.url}"\ntoken = "{live_node.admin_token}"\n')
    config.chmod(0o644)
    open_to_all = command("--config", str(config), "topics", "list", "public/default")
    assert (open_to_all.status, "chmod 600" in open_to_all.err) == (0, True)
    config.chmod(0o600)
    assert command("--config", str(config), "topics", "list", "public/default").status == 0
    config.write_text('unknown = "1"\n')
    assert command("--config", str(config), "topics", "list", "public/default").status == 2


class TokenSources:
    """Puts a distinct token in each possible source."""

    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self._folder, self._environment = folder, monkeypatch
        monkeypatch.delenv("SCALABLE_TOKEN", raising=False)
        monkeypatch.delenv("SCALABLE_TOKEN_FILE", raising=False)

    def file(self, name: str, content: str = "", *, mode: int = 0o600) -> str:
        path = self._folder / name
        path.write_text(content or f"{name}\n")
        path.chmod(mode)
        return str(path)

    def configure(self, origin: str) -> tuple[str | None, str | None, dict[str, str]]:
        """Configure one source and return the arguments for `find_token`."""
        if origin == "SCALABLE_TOKEN":
            self._environment.setenv(origin, origin)
        if origin == "SCALABLE_TOKEN_FILE":
            self._environment.setenv(origin, self.file(origin))
        return (
            origin if origin == "--token" else None,
            self.file(origin) if origin == "--token-file" else None,
            {"token": origin} if origin == "token" else {},
        )


ORIGINS = ("--token", "--token-file", "SCALABLE_TOKEN", "SCALABLE_TOKEN_FILE", "token")


@pytest.mark.parametrize(
    ("first", "second"), [pair for pair in combinations(ORIGINS, 2) if pair != ("--token", "--token-file")]
)
def test_token_source_precedence(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, first: str, second: str
) -> None:
    sources = TokenSources(tmp_path, monkeypatch)
    token, token_file, config = (
        one or other for one, other in zip(sources.configure(first), sources.configure(second), strict=True)
    )
    found = find_token(token, token_file, config, Output(as_json=False))  # type: ignore[arg-type]
    assert (found() if callable(found) else found) == first


def test_token_and_token_file_conflict(offline_command: Command) -> None:
    rejected = offline_command("--token", "a", "--token-file", "b", "topics", "list", "public/default")
    assert (rejected.status, "either --token or --token-file" in rejected.err) == (2, True)


@pytest.mark.parametrize("mode", [0o640, 0o604, 0o660, 0o644])
@pytest.mark.parametrize("origin", ["--token-file", "SCALABLE_TOKEN_FILE", "token_file", "token"])
def test_exposed_token_file_gets_a_warning(
    offline_command: Command, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, origin: str, mode: int
) -> None:
    sources = TokenSources(tmp_path, monkeypatch)
    is_config = origin == "token"
    file = sources.file("held", 'token = "t"\n' if is_config else "t\n", mode=mode)
    settings = file if is_config else sources.file("settings", f'token_file = "{file}"\n')
    options = {"--token-file": ("--token-file", file), "SCALABLE_TOKEN_FILE": ()}
    if origin == "SCALABLE_TOKEN_FILE":
        monkeypatch.setenv(origin, file)
    arguments = (*options.get(origin, ("--config", settings)), "topics", "list", "public/default")
    exposed = offline_command(*arguments)
    assert exposed.status == 3  # The token is accepted; there is no server.
    assert f"chmod 600 {file}" in exposed.err
    Path(file).chmod(0o600)
    assert "chmod" not in offline_command(*arguments).err


def test_token_file_can_be_a_pipe(offline_command: Command, monkeypatch: pytest.MonkeyPatch) -> None:
    reading, writing = os.pipe()
    os.write(writing, b"token\n")
    os.close(writing)
    assert find_token(None, f"/dev/fd/{reading}", {}, Output(as_json=False)) == "token"
    os.close(reading)


def test_produce_file_and_consume(
    command: Command, topic: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    source = tmp_path / "lines"
    source.write_text("".join(f"key-{n % 3}:value {n}\n" for n in range(2_500)))
    sent = command("-o", "json", "produce", topic, "-f", str(source), "--key-separator", ":")
    assert sent.body["sent"] == 2_500
    read = command("-o", "json", "consume", topic, "-s", "reader", "-n", "2500")
    messages = [json.loads(line) for line in read.out.splitlines()]
    assert [each["value"] for each in messages if each["key"] == "key-0"] == [
        f"value {n}" for n in range(0, 2_500, 3)
    ]
    left = command("-o", "json", "subscriptions", "get", topic, "-s", "reader")
    assert left.body["msgBacklog"] == 0


@pytest.mark.nightly
@pytest.mark.slow
def test_produce_shows_progress_on_terminal(command: Command, topic: str, tmp_path: Path) -> None:
    source = tmp_path / "lines"
    source.write_text("one\ntwo\n")
    leader, terminal = os.openpty()
    run = [sys.executable, "-m", "scalable.cli", "produce", topic, "-f", str(source), "--repeat", "3"]
    with ThreadPoolExecutor(1) as threads:
        shown = threads.submit(_read_to_the_end, leader)
        environment = {**os.environ, "TERM": "xterm", "COLUMNS": "100"}
        subprocess.run(run, env=environment, cwd=ROOT, stderr=terminal, timeout=120, check=True)
        os.close(terminal)
        assert "6/6" in shown.result(60)
    left = command("-o", "json", "consume", topic, "-s", "reader", "-n", "6")
    assert [json.loads(line)["value"] for line in left.out.splitlines()] == ["one"] * 3 + ["two"] * 3


def _read_to_the_end(leader: int) -> str:
    """Read from a pseudo-terminal until it is closed."""
    shown = b""
    with suppress(OSError):
        while chunk := os.read(leader, 4096):
            shown += chunk
    os.close(leader)
    return shown.decode()


@pytest.mark.nightly
def test_json_lines_carry_keys_and_properties(command: Command, topic: str, tmp_path: Path) -> None:
    source = tmp_path / "lines"
    source.write_text('{"key": "k", "value": {"a": 1}, "properties": {"p": "q"}}\n{"value": "w"}\n')
    assert command("produce", topic, "-f", str(source), "--format=messages", "-k", "other").status == 0
    read = command("-o", "json", "consume", topic, "-s", "reader", "-n", "2")
    first, second = (json.loads(line) for line in read.out.splitlines())
    assert (first["key"], json.loads(first["value"]), first["properties"]) == ("k", {"a": 1}, {"p": "q"})
    assert (second["key"], second["value"]) == ("other", "w")
    source.write_text('{"value": "sent"}\nnothing\n')
    rejected = command("produce", topic, "-f", str(source), "--format=messages")
    assert (rejected.status, "line 2" in rejected.err) == (2, True)


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("kind", ["stream", "queue", "checkpoint"])
def test_each_consumer_type_reads_messages_once(command: Command, topic: str, kind: str) -> None:
    command("produce", topic, "-m", "a", "-m", "b", "-k", "k")
    read = command("consume", topic, "-s", "group", "--type", kind, "-n", "2")
    assert [line.split("\t")[2] for line in read.out.splitlines()] == ["a", "b"]
    command("produce", topic, "-m", "c", "-k", "k")
    again = command("consume", topic, "-s", "group", "--type", kind, "-n", "1")
    assert [line.split("\t")[2] for line in again.out.splitlines()] == ["c"]
    idle = command("consume", topic, "-s", "group", "--type", kind, "--idle", "0.05s")
    assert (idle.status, idle.out) == (0, "")


@pytest.mark.nightly
def test_unacknowledged_message_is_redelivered(command: Command, topic: str) -> None:
    command("produce", topic, "-m", "a")
    for _ in range(2):
        read = command("consume", topic, "-s", "s", "-n", "1", "--no-ack", "--name", "one")
        assert read.out.endswith("a\n")


@pytest.mark.nightly
@pytest.mark.slow
def test_watch_shows_split(
    command: Command, topic: str, live_node: LiveNode, celery_worker_process: ManagedProcess
) -> None:
    environment = {**os.environ, "SCALABLE_URL": live_node.url, "SCALABLE_TOKEN": live_node.admin_token}
    command_line = [sys.executable, "-m", "scalable.cli", "-o", "json", "topics", "watch", topic]
    with subprocess.Popen(
        command_line, env=environment, cwd=ROOT, stdout=subprocess.PIPE, text=True
    ) as watch:
        assert watch.stdout is not None
        try:
            assert json.loads(watch.stdout.readline())["epoch"] == 0
            assert command("segments", "split", topic, "-s", "0").status == 0
            layout = next(body for body in map(json.loads, watch.stdout) if body["epoch"] >= 1)
            assert {each["segmentId"] for each in layout["segments"]} >= {1, 2}
        finally:
            watch.terminate()


@pytest.mark.core
def test_split_merge_and_rebucket(
    command: Command, topic: str, celery_worker_process: ManagedProcess
) -> None:
    assert (
        command("segments", "split", topic, "-s", "0", "--boundary", "100", "--boundary", "200").status == 0
    )
    stale = command("-o", "json", "segments", "split", topic, "-s", "1", "--expected-epoch", "0")
    assert (stale.status, stale.error["code"]) == (1, "epoch_mismatch")
    assert command("segments", "merge", topic, "--segment-id-1", "1", "--segment-id-2", "2").status == 0
    started = command("-o", "json", "segments", "rebucket", topic, "-s", "4", "--buckets", "8", "--no-wait")
    operation = command("-o", "json", "operations", "get", topic, started.body["operationId"])
    assert operation.body["kind"] == "REBUCKET"
    listed = command("-o", "json", "operations", "list", topic)
    assert [each["kind"] for each in listed.body][-2:] == ["MERGE", "SPLIT"]


@pytest.mark.nightly
def test_namespace_lifecycle(command: Command) -> None:
    assert command("namespaces", "create", "public/cli").status == 0
    assert command("retention", "set", "public/cli", "--time", "7d").status == 0
    assert command("topics", "create", "public/cli/t").status == 0
    rejected = command("-o", "json", "namespaces", "delete", "public/cli", "--yes")
    assert rejected.error["code"] == "namespace_not_empty"
    assert command("namespaces", "delete", "public/cli", "--yes", "--force").status == 0
