"""Ctrl-C during the launcher's imports exits without a traceback."""

import os
import signal
import subprocess
import sys
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from launch.processes.process import ROOT

INTERRUPTING = """
import os, signal, sys

class Finder:
    def find_spec(self, name, path=None, target=None):
        if name == {name!r}:
            sys.meta_path.remove(self)
            os.kill(os.getpid(), signal.SIGINT)

if {name!r} == "sitecustomize":  # before anything of the command
    os.kill(os.getpid(), signal.SIGINT)
else:
    sys.meta_path.insert(0, Finder())
"""


def python(*arguments: str, path: Path = ROOT, blocked: bool = False) -> subprocess.CompletedProcess[str]:
    def before() -> None:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        if blocked:  # `./run` does the same.
            signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})

    return subprocess.run(
        [sys.executable, *arguments],
        cwd=ROOT,
        env=dict(os.environ, PYTHONPATH=f"{path}:{ROOT}"),
        capture_output=True,
        text=True,
        check=False,
        timeout=60,
        preexec_fn=before,
    )


@pytest.mark.nightly
@pytest.mark.parametrize(
    "name",
    ["sitecustomize", "argparse", "launch.commands", "launch.demo", "django.http.request", "scalable.replay"],
)
@pytest.mark.slow
def test_ctrl_c_during_import_exits_quietly(tmp_path: Path, name: str) -> None:
    (tmp_path / "sitecustomize.py").write_text(INTERRUPTING.format(name=name))
    result = python("-m", "launch", "up", "--help", path=tmp_path, blocked=True)
    assert (result.returncode, result.stdout, result.stderr) == (-signal.SIGINT, "", "")


@pytest.mark.nightly
def test_ignored_sigint_stays_ignored(tmp_path: Path) -> None:
    ignoring = "import signal; signal.signal(signal.SIGINT, signal.SIG_IGN)\n"
    (tmp_path / "sitecustomize.py").write_text(ignoring + INTERRUPTING.format(name="launch.demo"))
    assert python("-m", "launch", "up", "--help", path=tmp_path).returncode == 0


def test_run_blocks_sigint_before_exec(monkeypatch: pytest.MonkeyPatch) -> None:
    loader = SourceFileLoader("run_script", str(ROOT / "run"))
    run: Any = ModuleType(loader.name)
    run.__file__ = str(ROOT / "run")
    loader.exec_module(run)
    blocked: list[set[int]] = []
    monkeypatch.setattr(run, "set_up", lambda *_: None)
    monkeypatch.setattr(
        run.os, "execve", lambda *args: blocked.append(signal.pthread_sigmask(signal.SIG_BLOCK, ()))
    )
    try:
        run.main(["up"])
    finally:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGINT})
    assert blocked == [{signal.SIGINT}]
