"""Every example of `docs/how-to/python-sdk.md`, run in its order against a real node, prints what the page says."""

from __future__ import annotations

import io
import re
from contextlib import redirect_stdout
from typing import Any

import pytest

from launch.processes.process import ManagedProcess
from tests.support.paths import ROOT
from tests.support.processes import LiveNode

PAGE = ROOT / "docs" / "how-to/python-sdk.md"
BLOCK = re.compile(r"^```(python|text)\n(.*?)^```$", re.MULTILINE | re.DOTALL)


def blocks() -> list[tuple[str, str]]:
    return [(match[1], match[2]) for match in BLOCK.finditer(PAGE.read_text())]


def test_every_example_prints_what_the_page_says(
    live_node: LiveNode, celery_worker_process: ManagedProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SCALABLE_URL", live_node.url)
    monkeypatch.setenv("SCALABLE_TOKEN", live_node.admin_token)
    namespace: dict[str, Any] = {}
    printed, compared = "", 0
    for language, text in blocks():
        if language == "text":
            assert printed == text
            compared += 1
        else:
            output = io.StringIO()
            with redirect_stdout(output):
                exec(compile(text, str(PAGE), "exec"), namespace)
            printed = output.getvalue()
    assert compared >= 6
