"""Run the examples in the SDK guides and compare their output with the documented output."""

import io
import re
from contextlib import redirect_stdout

import pytest

from launch.processes.process import ManagedProcess
from tests.support.paths import ROOT
from tests.support.processes import LiveNode

GUIDES = ["python-sdk", "produce", "consume", "work-queues", "transactions"]
CODE_BLOCK = re.compile(r"^```(python|text)\n(.*?)^```$", re.MULTILINE | re.DOTALL)


@pytest.mark.nightly
@pytest.mark.slow
def test_examples_print_documented_output(
    live_node: LiveNode, worker: ManagedProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SCALABLE_URL", live_node.url)
    monkeypatch.setenv("SCALABLE_TOKEN", live_node.admin_token)
    for guide in GUIDES:
        page = ROOT / "docs" / "how-to" / f"{guide}.md"
        blocks = CODE_BLOCK.findall(page.read_text())
        assert any(language == "text" for language, _ in blocks), guide
        namespace: dict[str, object] = {}
        printed = ""
        for language, text in blocks:
            if language == "text":
                assert printed == text, guide
            else:
                with redirect_stdout(io.StringIO()) as output:
                    exec(compile(text, str(page), "exec"), namespace)
                printed = output.getvalue()
