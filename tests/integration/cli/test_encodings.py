"""Binary, invalid UTF-8 and oversized input."""

import base64
import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.cli import Command
from tests.support.paths import ROOT

TOPIC = "public/default/bytes"
SURROGATE = "\udcff"  # Python's representation of an invalid byte in argv.


@pytest.mark.parametrize(
    "argv",
    [
        ("produce", TOPIC, "-m", SURROGATE),
        ("produce", TOPIC, "-m", "a", "-k", SURROGATE),
        ("topics", "create", TOPIC, "-p", f"a={SURROGATE}"),
        ("topics", "list", SURROGATE),
        (SURROGATE,),
    ],
)
def test_non_utf8_argument_is_rejected(offline_command: Command, argv: tuple[str, ...]) -> None:
    rejected = offline_command("-o", "json", *argv)
    assert (rejected.status, rejected.error["code"], "UTF-8" in rejected.error["reason"]) == (
        2,
        "usage",
        True,
    )
    assert offline_command(*argv).err.startswith("Error: Argument")


@pytest.mark.nightly
def test_binary_values_are_sent_unchanged(command: Command, tmp_path: Path) -> None:
    command("topics", "create", TOPIC)
    source = tmp_path / "lines"
    source.write_bytes(b"k:a\r\nk:\xff\xfe\nk:\xc3\xa9:b\n")
    assert command("produce", TOPIC, "-f", str(source), "--key-separator", ":").status == 0
    read = command("-o", "json", "consume", TOPIC, "-s", "reader", "-n", "3")
    messages = [json.loads(line) for line in read.out.splitlines()]
    values = [
        base64.b64decode(each["valueBase64"]) if "valueBase64" in each else each["value"].encode()
        for each in messages
    ]
    assert values == [b"a", b"\xff\xfe", b"\xc3\xa9:b"]


def test_only_one_line_ending_is_stripped(command: Command, tmp_path: Path) -> None:
    topic = "public/default/ends"
    command("topics", "create", topic)
    source = tmp_path / "lines"
    lines = {b"a\n": "a", b"b\r\n": "b", b"c\r\r\n": "c\r", b"d\r\r\r\n": "d\r\r", b"\r\n": "", b"e": "e"}
    source.write_bytes(b"".join(lines))
    assert command("produce", topic, "-f", str(source), "-k", "one").status == 0
    read = command("-o", "json", "consume", topic, "-s", "ends", "-n", str(len(lines)))
    assert [json.loads(line)["value"] for line in read.out.splitlines()] == list(lines.values())


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize(
    ("line", "options"),
    [
        (b"\xff:a", ("--key-separator", ":")),
        (b'{"value": "\xff"}', ("--format=messages",)),
        (b'{"value": "\\ud800"}', ("--format=messages",)),
        (b'{"value": "a", "key": "\\ud800"}', ("--format=messages",)),
        (b'{"value": "a", "properties": {"\\ud800": "a"}}', ("--format=messages",)),
        (b'{"value": "a", "properties": {"a": "\\udfff"}}', ("--format=messages",)),
    ],
)
def test_encoding_error_reports_line_number(
    command: Command, tmp_path: Path, line: bytes, options: tuple[str, ...]
) -> None:
    command("topics", "create", TOPIC)
    source = tmp_path / "lines"
    source.write_bytes(b'{"value": "k:a"}\n' + line + b"\n")
    rejected = command("-o", "json", "produce", TOPIC, "-f", str(source), *options)
    assert (rejected.status, rejected.error["code"], "line 2" in rejected.error["reason"]) == (
        2,
        "usage",
        True,
    )


@pytest.mark.nightly
@pytest.mark.slow
def test_endless_line_is_rejected(command: Command) -> None:
    """The memory limit would kill a process that tried to read the entire line."""
    command("topics", "create", TOPIC)
    limited = 'ulimit -v 1500000; exec "$0" -m scalable.cli -o json produce "$1" -f /dev/zero'
    run = ["sh", "-c", limited, sys.executable, TOPIC]
    rejected = subprocess.run(run, cwd=ROOT, capture_output=True, timeout=120, check=False)
    error = json.loads(rejected.stderr.splitlines()[-1])
    assert (rejected.returncode, error["code"]) == (2, "usage"), rejected.stderr[-500:]
    assert "line 1 is longer than 67,108,864 bytes" in error["reason"]
