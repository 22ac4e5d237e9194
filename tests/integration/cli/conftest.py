"""Fixtures that run the CLI in the test process and capture its output."""

from tests.support.cli import command, offline_command

__all__ = ["command", "offline_command"]
