"""Fixtures that run the CLI in the test process and capture its output."""

from __future__ import annotations

import pytest

from tests.support.cli import Command, offline_command
from tests.support.processes import LiveNode

__all__ = ["offline_command"]


@pytest.fixture
def command(offline_command: Command, live_node: LiveNode, monkeypatch: pytest.MonkeyPatch) -> Command:
    """Run `scalable-topics` as the superuser against a live node."""
    monkeypatch.setenv("SCALABLE_URL", live_node.url)
    monkeypatch.setenv("SCALABLE_TOKEN", live_node.admin_token)
    return offline_command
