"""Interrupting `consume` with Ctrl-C."""

import os
import signal
import subprocess
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Barrier

import pytest

from tests.support.cli import Command
from tests.support.paths import ROOT
from tests.support.processes import LiveNode

pytestmark = pytest.mark.slow

KINDS = ("stream", "queue", "checkpoint")


def values(output: str) -> list[str]:
    return [line.split("\t")[2] for line in output.splitlines()]


def read_until_interrupted(
    node: LiveNode, *argv: str, before: Callable[[], object] = lambda: None
) -> tuple[int, str, str]:
    """Interrupt a command after its first line of output. Return its status, stdout and stderr."""
    environment = {**os.environ, "SCALABLE_URL": node.url, "SCALABLE_TOKEN": node.admin_token}
    command = [sys.executable, "-m", "scalable.cli", *argv]
    with subprocess.Popen(
        command, env=environment, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.PIPE, bufsize=0
    ) as process:
        assert process.stdout is not None
        first = process.stdout.readline()
        before()
        process.send_signal(signal.SIGINT)
        rest, errors = process.communicate(timeout=120)
    return process.returncode, (first + rest).decode(), errors.decode()


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("kind", KINDS)
def test_ctrl_c_neither_loses_nor_repeats_messages(
    command: Command, live_node: LiveNode, tmp_path: Path, kind: str
) -> None:
    topic = f"topic://public/default/interrupted-{kind}"
    sent = [str(number) for number in range(2_000)]
    (lines := tmp_path / "lines").write_text("\n".join(sent))
    assert command("topics", "create", topic).status == 0
    assert command("autoscale", "set-policy", topic, "enabled=false").status == 0
    assert command("produce", topic, "-k", "k", "-f", str(lines)).status == 0
    argv = ("consume", topic, "-s", "group", "--type", kind, "--name", "one", "--ack")
    status, printed, errors = read_until_interrupted(live_node, *argv)
    assert (status, "Traceback" in errors) == (130, False)
    if remaining := len(sent) - len(values(printed)):
        rest = command(*argv, "-n", str(remaining), "--idle", "60s")
        assert rest.status == 0
        printed += rest.out
    again = command(*argv, "--idle", "0.5s")
    assert again.status == 0
    assert sorted(values(printed) + values(again.out), key=int) == sent


@pytest.mark.nightly
def test_ctrl_c_exits_while_server_is_down(command: Command, live_node: LiveNode) -> None:
    topic = "topic://public/default/alone"
    assert command("topics", "create", topic).status == 0
    assert command("produce", topic, "-k", "k", "-m", "one").status == 0
    all_printed = Barrier(len(KINDS), action=live_node.process.kill_group)

    def interrupted(kind: str) -> tuple[int, str, str]:
        argv = ("consume", topic, "-s", f"group-{kind}", "--type", kind, "--ack")
        return read_until_interrupted(live_node, *argv, before=lambda: all_printed.wait(60))

    with ThreadPoolExecutor(len(KINDS)) as pool:
        ends = dict(zip(KINDS, pool.map(interrupted, KINDS), strict=True))
    assert {kind: (status, values(printed)) for kind, (status, printed, _) in ends.items()} == {
        **dict.fromkeys(KINDS, (130, ["one"])),
        "checkpoint": (3, ["one"]),
    }
    assert "will be redelivered" in ends["checkpoint"][2]
    assert not any("Traceback" in errors for _, _, errors in ends.values())
