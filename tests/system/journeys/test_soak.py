"""A short end-to-end run of `./run soak`."""

import json
import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from launch.processes.process import ROOT
from tests.support.children import user_environment

LIMIT_SECONDS = 780
"""A generous limit for slow machines. The soak test has its own timeouts per phase."""
STOP_SECONDS = 60


def soak(folder: Path, *options: str) -> tuple[str, str, int]:
    """Return the stdout, stderr and exit status of a run. A hung run is interrupted, then killed."""
    with (folder / "output").open("w+") as output, (folder / "errors").open("w+") as errors:
        run = subprocess.Popen(
            [sys.executable, "-m", "launch", "soak", *options],
            cwd=ROOT,
            env=user_environment(),
            stdout=output,
            stderr=errors,
            start_new_session=True,
        )
        try:
            run.wait(LIMIT_SECONDS)
        except subprocess.TimeoutExpired:
            run.send_signal(signal.SIGINT)
            with suppress(subprocess.TimeoutExpired):
                run.wait(STOP_SECONDS)
        finally:
            with suppress(ProcessLookupError):  # The watchdog stops the children in other sessions.
                os.killpg(run.pid, signal.SIGKILL)
            run.wait()
    return (folder / "output").read_text(), (folder / "errors").read_text(), run.returncode


@pytest.mark.slow
@pytest.mark.timeout(LIMIT_SECONDS + 2 * STOP_SECONDS)
@pytest.mark.nightly
def test_delivery_guarantees_hold_under_random_faults(
    tmp_path: Path,
) -> None:
    output, errors, status = soak(tmp_path, "--minutes", "0.75", "--seed", "7", "--json")
    assert status == 0, errors[-6_000:]
    (line,) = output.splitlines()
    result = json.loads(line)
    assert list(result) == [
        *("produced", "lost", "reordered", "duplicated_beyond_window", "assignment_violations"),
        *("kills", "splits", "merges", "moves"),
    ]
    assert result["produced"] > 0
    assert (result["lost"], result["reordered"], result["duplicated_beyond_window"]) == (0, 0, 0)
    assert result["assignment_violations"] == 0
    assert result["kills"] > 0
    assert result["splits"] > 0
    assert result["merges"] > 0
    assert result["moves"] > 0


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.timeout(LIMIT_SECONDS + 2 * STOP_SECONDS)
def test_transactions_are_atomic_under_random_faults(tmp_path: Path) -> None:
    output, errors, status = soak(
        tmp_path, "--transactions", "--light", "--minutes", "0.4", "--seed", "7", "--json"
    )
    assert status == 0, errors[-6_000:]
    result = json.loads(output)
    assert result["transactions"] > 0
    assert (result["aborted_reads"], result["partial_commits"], result["processed_twice"]) == (0, 0, 0)
