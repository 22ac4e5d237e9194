"""Exit statuses with closed or full standard streams, and Ctrl-C during startup."""

import json
import os
import subprocess
import sys
import termios

import pytest

from scalable.client import Admin
from tests.support.paths import ROOT
from tests.support.processes import LiveNode

pytestmark = pytest.mark.slow

OFFLINE = {**os.environ, "SCALABLE_URL": "http://127.0.0.1:1"}


def _run(argv: str, redirection: str, setting: str = "") -> subprocess.CompletedProcess[str]:
    shell = f"{setting} {sys.executable} -m scalable.cli {argv} {redirection}"
    return subprocess.run(
        shell, shell=True, env=OFFLINE, cwd=ROOT, capture_output=True, text=True, timeout=60, check=False
    )


@pytest.mark.nightly
@pytest.mark.parametrize("redirection", [">&-", ">/dev/full"])
def test_unwritable_stdout_is_reported(redirection: str) -> None:
    done = _run("-o json --help", redirection)
    assert (done.returncode, json.loads(done.stderr)["code"]) == (1, "failed")
    plain = _run("--help", redirection)
    assert (plain.returncode, "cannot be written" in plain.stderr) == (1, True)
    assert "Traceback" not in plain.stderr


@pytest.mark.nightly
@pytest.mark.parametrize(
    "what", ["topics delete a/b/c", "subscriptions delete a/b/c -s s", "namespaces delete a/b"]
)
def test_closed_stdin_aborts_confirmation(what: str) -> None:
    done = _run(what, "<&-")
    assert (done.returncode, "Traceback" in done.stderr) == (130, False)


@pytest.mark.nightly
@pytest.mark.parametrize("redirection", ["2>&-", "2>/dev/full"])
@pytest.mark.parametrize("encoding", ["utf-8", "ascii"])
def test_unwritable_stderr_keeps_exit_status(redirection: str, encoding: str) -> None:
    named = f"PYTHONIOENCODING={encoding}"
    for argv, status in (("topics list public/default", 3), ("no-such-command", 2), ("--version", 0)):
        assert _run(argv, redirection, named).returncode == status
    assert _run("-o json --help", f">/dev/full {redirection}", named).returncode == 1


@pytest.mark.nightly
def test_closed_streams_keep_exit_status() -> None:
    assert _run("topics list public/default", "<&- >&- 2>&-").returncode == 3


@pytest.mark.nightly
def test_help_is_as_wide_as_the_terminal() -> None:
    terminal, side = os.openpty()
    termios.tcsetwinsize(side, (40, 120))
    environment = {name: value for name, value in OFFLINE.items() if name not in ("COLUMNS", "LINES")}
    with subprocess.Popen(
        [sys.executable, "-m", "scalable.cli", "--help"], stdout=side, env=environment, cwd=ROOT
    ) as process:
        os.close(side)
        lines = _read_all(terminal).splitlines()
    assert process.returncode == 0
    assert 78 < max(map(len, lines)) <= 100, "Click falls back to 80 columns without a terminal."


def _read_all(terminal: int) -> str:
    with open(terminal, "rb", buffering=0) as output:
        read = b""
        try:
            while piece := output.read(4096):
                read += piece
        except OSError:  # The process closed the terminal.
            pass
    return read.decode()


def _as_superuser(node: LiveNode) -> dict[str, str]:
    return {**OFFLINE, "SCALABLE_URL": node.url, "SCALABLE_TOKEN": node.admin_token}


@pytest.mark.nightly
@pytest.mark.parametrize("what", ["namespaces watch public/default", "topics watch public/default/full"])
def test_watch_exits_when_stdout_is_full(live_node: LiveNode, what: str) -> None:
    with Admin(live_node.url, live_node.admin_token) as admin:
        admin.create_topic("topic://public/default/full")
        done = subprocess.run(
            f"{sys.executable} -m scalable.cli -o json {what} --for 5min >/dev/full",
            shell=True,
            env=_as_superuser(live_node),
            cwd=ROOT,
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
        admin.delete_topic("topic://public/default/full", force=True)
    assert (done.returncode, json.loads(done.stderr)["code"]) == (1, "failed")


@pytest.mark.nightly
def test_namespace_watch_exits_on_broken_pipe(live_node: LiveNode) -> None:
    """Like `namespaces watch ... | head -1`, which exits on the next change."""
    argv = [sys.executable, "-m", "scalable.cli", "-o", "json", "namespaces", "watch", "public/default"]
    with (
        Admin(live_node.url, live_node.admin_token) as admin,
        subprocess.Popen(
            argv, env=_as_superuser(live_node), cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.PIPE
        ) as process,
    ):
        assert process.stdout is not None
        assert process.stderr is not None
        assert "added" in json.loads(process.stdout.readline())
        process.stdout.close()
        admin.create_topic("topic://public/default/unread")
        try:
            assert process.wait(timeout=30) == 1
        finally:
            process.kill()
            admin.delete_topic("topic://public/default/unread", force=True)
        assert process.stderr.read() == b"", "A broken pipe must be silent."


@pytest.mark.nightly
def test_read_error_is_not_reported_as_output_error() -> None:
    done = _run("-o json produce public/default/t --file /proc/self/mem", "")
    error = json.loads(done.stderr)
    assert (done.returncode, error["code"], "written" in error["reason"]) == (1, "failed", False)


INTERRUPTED_AT_AN_IMPORT = """
import os, signal, sys
from importlib.abc import MetaPathFinder

signal.signal(signal.SIGINT, signal.{handler})  # Override the inherited handler.

class Interrupting(MetaPathFinder):
    def find_spec(self, name, path=None, target=None):
        if name == {name!r}:
            os.kill(os.getpid(), signal.SIGINT)

sys.meta_path.insert(0, Interrupting())
from scalable.cli.app import main
main()
"""


@pytest.mark.nightly
@pytest.mark.parametrize(
    "name", ["click", "scalable.client", "websockets", "rich.live", "scalable.cli.commands.watch"]
)
def test_ctrl_c_during_import_exits_silently(name: str) -> None:
    program = INTERRUPTED_AT_AN_IMPORT.format(name=name, handler="default_int_handler")
    argv = [sys.executable, "-c", program, "produce" if name == "websockets" else "topics", "--help"]
    done = subprocess.run(argv, cwd=ROOT, capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, done.stdout, done.stderr) == (130, "", "")


def test_ignored_sigint_stays_ignored() -> None:
    program = INTERRUPTED_AT_AN_IMPORT.format(name="scalable.client", handler="SIG_IGN")
    done = subprocess.run(
        [sys.executable, "-c", program, "--version"],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.nightly
def test_connection_error_hints_at_url_and_tls() -> None:
    done = _run("-o json topics list public/default", "")
    hint = json.loads(done.stderr)["hint"]
    tls = ("SCALABLE_TLS_CA", "SCALABLE_TLS_CERT", "SCALABLE_TLS_KEY")
    assert all(name in hint for name in ("SCALABLE_URL", *tls))
