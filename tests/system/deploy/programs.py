"""Helpers that run third-party servers with the shipped configurations."""

import os
import shutil
import socket
from collections.abc import Mapping

import pytest

from launch.processes.process import ROOT


def find_program(name: str) -> str:
    return shutil.which(name, path=f"{os.environ['PATH']}:/usr/sbin") or pytest.skip(
        f"{name} is not installed"
    )


def read_configuration(path: str, replacements: Mapping[str, object]) -> str:
    """Return a file in deploy/ with its example addresses and paths replaced."""
    text = (ROOT / "deploy" / path).read_text()
    for example, value in replacements.items():
        assert example in text
        text = text.replace(example, str(value))
    return text


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0
