"""The real processes that tests start (see `tools/sandbox.py`)."""

from tools.sandbox import LiveNode, ProcessFactory, Sandbox, token

__all__ = ["LiveNode", "ProcessFactory", "Sandbox", "token"]
