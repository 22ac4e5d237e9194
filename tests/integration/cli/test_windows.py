"""The SDK and the CLI against a node, in an imitation of Python on Windows."""

import codecs
import csv
import io
import json
import os
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from scalable.cli.exit_codes import INTERRUPTED
from scalable.client import Admin, StreamConsumer
from tests.support.cli import Command
from tests.support.paths import ROOT
from tests.support.processes import LiveNode
from tests.support.schemas import record
from tests.support.windows import CLI, windows_python

pytestmark = pytest.mark.slow

TOPIC = "public/default/windows"
WORKER = f"""
from scalable.client import AsyncQueueConsumer, Producer, Worker

def handle(message):
    print(message.value.decode())
    worker.stop()

with Producer(topic={TOPIC!r}) as producer:
    producer.send("key", "a job")
worker = Worker(AsyncQueueConsumer(topic={TOPIC!r}, subscription="jobs"), handle)
worker.run()
"""


@pytest.fixture(autouse=True)
def admin(command: Command, live_node: LiveNode) -> Iterator[Admin]:
    """`command` puts the node's URL and token into the environment."""
    with Admin(live_node.url, live_node.admin_token) as admin:
        admin.create_topic(TOPIC)
        yield admin


def run(program: str, *arguments: str, stdin: bytes = b"") -> bytes:
    command = windows_python(program, *arguments)
    done = subprocess.run(command, cwd=ROOT, input=stdin, capture_output=True, timeout=120, check=False)
    assert done.returncode == 0, done.stderr.decode()
    return done.stdout


def as_saved_by_notepad(text: str) -> bytes:
    return codecs.BOM_UTF8 + text.replace("\n", "\r\n").encode()


@pytest.mark.nightly
def test_worker_handles_a_message() -> None:
    assert run(WORKER).strip() == b"a job"


@pytest.mark.nightly
def test_text_survives_files_and_pipes(tmp_path: Path) -> None:
    source = tmp_path / "cities.txt"
    source.write_bytes(as_saved_by_notepad("München\n"))

    run(CLI, "produce", TOPIC, "-k", "key", "-f", str(source))
    run(CLI, "produce", TOPIC, "-k", "key", "-f", "-", stdin=as_saved_by_notepad("北京\n"))
    exported = run(CLI, "messages", "export", TOPIC, "--format", "csv")

    assert b"\r\r" not in exported
    assert [row["value"] for row in csv.DictReader(io.StringIO(exported.decode()))] == ["München", "北京"]


@pytest.mark.nightly
def test_schema_keeps_its_characters(admin: Admin, tmp_path: Path) -> None:
    schema = record("Order") | {"fields": [{"name": "city", "type": "string", "default": "München"}]}
    source = tmp_path / "order.avsc"
    source.write_bytes(as_saved_by_notepad(json.dumps(schema, indent=2, ensure_ascii=False)))

    run(CLI, "schemas", "register", TOPIC, "--type", "AVRO", "-f", str(source))

    assert json.loads(admin.get_schema(TOPIC)["data"]) == schema


@pytest.mark.nightly
@pytest.mark.usefixtures("celery_worker_process")
def test_smoke_test_passes() -> None:
    assert b"ok  clean up" in run(CLI, "cluster", "smoke-test", "--no-spark")


@pytest.mark.nightly
@pytest.mark.parametrize("is_blocking", [True, False])
def test_ctrl_c_sends_the_lines_of_a_pipe_that_stays_open(is_blocking: bool) -> None:
    reading, writing = os.pipe()
    os.set_blocking(reading, is_blocking)
    command = windows_python(CLI, "-o", "json", "produce", TOPIC, "-f", "-")

    with (
        subprocess.Popen(command, cwd=ROOT, stdin=reading, stdout=subprocess.PIPE) as process,
        os.fdopen(writing, "wb", buffering=0) as pipe,
        StreamConsumer(topic=TOPIC, subscription="reader") as consumer,
    ):
        os.close(reading)
        pipe.write(b"first\n")
        consumer.receive(timeout_seconds=60)

        pipe.write(b"second\n")
        process.send_signal(signal.SIGINT)
        report, _ = process.communicate(timeout=60)

    assert (process.returncode, json.loads(report)["sent"]) == (INTERRUPTED, 2)
