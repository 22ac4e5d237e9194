"""Run the Python examples in the README and the tutorial."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.paths import ROOT
from tests.support.processes import LiveNode


def join_blocks(text: str, language: str) -> str:
    return "".join(re.findall(rf"^```{language}\n(.*?)^```$", text, re.MULTILINE | re.DOTALL))


@pytest.mark.usefixtures("celery_worker_process")
@pytest.mark.parametrize("page", ["README.md", "docs/tutorial.md"])
def test_example_prints_documented_output(
    page: str, live_node: LiveNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    text = (ROOT / page).read_text()
    script = join_blocks(text, "python")
    assert script
    monkeypatch.setenv("SCALABLE_URL", live_node.url)
    monkeypatch.setenv("SCALABLE_TOKEN_FILE", ".data/admin-token")
    monkeypatch.delenv("SCALABLE_TOKEN", raising=False)
    (tmp_path / ".data").mkdir()
    (tmp_path / ".data" / "admin-token").write_text(live_node.admin_token)

    result = subprocess.run(
        [sys.executable, "-c", script], cwd=tmp_path, capture_output=True, text=True, timeout=120, check=False
    )

    assert result.returncode == 0, result.stderr
    assert result.stdout == join_blocks(text, "text")
