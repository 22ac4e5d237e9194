"""A child process bounds any function's CPU time and memory."""

import os
import signal
from functools import partial
from operator import call
from typing import Any

import pytest

from scalable.utils.budget import Budget
from scalable.utils.limited_process import (
    LIMITS_MEMORY,
    MAX_MEMORY_BYTES,
    LimitedProcess,
    LimitExceeded,
    run_within,
)


def build_caller(_callback: object) -> Any:
    return call


def spin() -> None:
    while True:
        pass


def survive_spinning() -> None:
    with pytest.raises(LimitExceeded):
        run_within(0.1, spin)


def test_interrupted_work_spends_the_budget_of_the_caller() -> None:
    with LimitedProcess(build_caller, print) as process:
        pid, budget = process.call(os.getpid), Budget(cpu_seconds=0.02)
        budget.charge(b"")
        process.call(survive_spinning)
        assert budget.is_spent
        assert process.call(os.getpid) == pid


@pytest.mark.nightly
@pytest.mark.parametrize(
    "work",
    [
        pytest.param(partial(sum, range(2**60)), id="native loop"),
        pytest.param(partial(signal.raise_signal, signal.SIGSEGV), id="crash"),
        pytest.param(
            partial(bytearray, MAX_MEMORY_BYTES),
            id="memory",
            marks=pytest.mark.skipif(not LIMITS_MEMORY, reason="Only Linux enforces the limit."),
        ),
    ],
)
def test_next_call_succeeds_after_the_process_has_ended(work: object) -> None:
    with LimitedProcess(build_caller, print) as process:
        with pytest.raises(LimitExceeded):
            process.call(work)
        assert process.call(abs, -1) == 1


@pytest.mark.nightly
@pytest.mark.slow
def test_bug_is_not_reported_as_a_limit() -> None:
    with LimitedProcess(build_caller, print) as process, pytest.raises(RuntimeError, match="traceback"):
        process.call(int, "x")


@pytest.mark.nightly
@pytest.mark.slow
def test_process_that_died_while_idle_is_replaced() -> None:
    with LimitedProcess(build_caller, print) as process:
        pid = process.call(os.getpid)
    os.kill(pid, signal.SIGKILL)
    os.waitpid(pid, 0)
    with LimitedProcess(build_caller, print) as process:
        assert process.call(os.getpid) != pid
