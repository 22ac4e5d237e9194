"""Fixtures that run the CLI in the test process and capture its output."""

from __future__ import annotations

from tests.support.cli import command, offline_command

__all__ = ["command", "offline_command"]
