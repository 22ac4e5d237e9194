"""Run the examples in the CLI documentation against a real node."""

import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from launch.processes.process import ManagedProcess
from tests.integration.cli.shell import ID, PAGE, find_example, run_block
from tests.support.cli import Command
from tests.support.paths import ROOT
from tests.support.processes import LiveNode

BLOCK = re.compile(r"^```console\n(.*?)^```$", re.MULTILINE | re.DOTALL)
STEP = re.compile(r"^\$ scalable-topics (.*)\n((?:(?!\$ ).*\n)*)", re.MULTILINE)
TIMESTAMP = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\+00:00")


@pytest.mark.nightly
def test_console_examples_match_output(command: Command, celery_worker_process: ManagedProcess) -> None:
    # The tests' servers have another default retention.
    page = PAGE.read_text().replace("Retention: 1 day (default)", "Retention: 0 seconds (default)")
    steps = [step for block in BLOCK.findall(page) for step in STEP.findall(block)]
    assert len(steps) > 15
    for line, expected in steps:
        result = command(*shlex.split(line))
        assert TIMESTAMP.sub("", result.out + result.err) == TIMESTAMP.sub("", expected), line


@pytest.mark.nightly
@pytest.mark.slow
def test_token_examples_work(live_node: LiveNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SCALABLE_TOKEN", "must be ignored")
    monkeypatch.setenv("SCALABLE_CONFIG", "must-be-ignored.toml")
    (folder := tmp_path / "here").mkdir()
    printed = run_block(
        find_example("tokens"), live_node, folder=folder, token_file=tmp_path / "token", timeout_seconds=200
    )
    (revoked,) = re.findall(r"^Revoked (\S+)$", printed, re.MULTILINE)
    rotated = re.findall(r"^Rotated \S+ to token (\S+) for orders-app$", printed, re.MULTILINE)
    assert [revoked] == rotated, "The example must revoke the newest token."
    assert (folder / "orders-app.token").exists()
    assert (folder / "audit.jsonl").exists()


def test_exit_codes_module_has_no_imports() -> None:
    program = "import sys; had = {*sys.modules}; import scalable.cli.exit_codes; print(*{*sys.modules} - had)"
    loaded = subprocess.run(
        [sys.executable, "-c", program], cwd=ROOT, capture_output=True, text=True, timeout=60, check=True
    )
    assert set(loaded.stdout.split()) == {"scalable", "scalable.cli", "scalable.cli.exit_codes"}


def test_examples_have_no_hardcoded_ids() -> None:
    assert ID.findall(PAGE.read_text()) == []
