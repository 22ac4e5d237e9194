"""Run the README's examples. A browser test follows the tutorial."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from scalable.client import Admin
from tests.support.paths import ROOT
from tests.support.processes import LiveNode

README = (ROOT / "README.md").read_text()


def join_blocks(language: str) -> str:
    return "".join(re.findall(rf"^```{language}\n(.*?)^```$", README, re.MULTILINE | re.DOTALL))


def test_python_example_can_run_twice(
    live_node: LiveNode, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("SCALABLE_URL", live_node.url)
    monkeypatch.setenv("SCALABLE_TOKEN", live_node.admin_token)

    # Without an acknowledgement, the second run would print the apples again.
    for fruit in ("apples", "pears"):
        exec(join_blocks("python").replace("apples", fruit), {})
        assert capsys.readouterr().out == join_blocks("text").replace("apples", fruit)


@pytest.mark.skipif(shutil.which("curl") is None, reason="curl is not installed")
@pytest.mark.usefixtures("celery_worker_process")
def test_shell_examples_split_schedule_and_watch(live_node: LiveNode, tmp_path: Path) -> None:
    (tmp_path / ".venv").symlink_to(sys.prefix)
    (tmp_path / ".data").mkdir()
    (tmp_path / ".data" / "admin-token").write_text(live_node.admin_token)
    script = (
        join_blocks("bash").replace("http://127.0.0.1:8080", live_node.url).replace("--for 1min", "--once")
    )

    environment = {**os.environ, "SCALABLE_URL": live_node.url}
    output = subprocess.check_output(
        ["bash", "-ec", script], cwd=tmp_path, env=environment, text=True, timeout=120
    )

    assert "8000" in output
    with Admin(live_node.url, live_node.admin_token) as admin:
        assert "morning" in str(admin.list_scaling_windows(topic="public/default/orders"))
