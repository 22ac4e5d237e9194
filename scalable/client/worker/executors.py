"""Find the work that an `async` handler has passed to an executor. Cancelling the handler does not stop it.

`asyncio.to_thread` and `sync_to_async` both call the loop's `run_in_executor`. A loop has no hook for that,
and replacing its default executor would miss the others, so this module wraps the method.
"""

import asyncio
from collections.abc import Callable
from concurrent.futures import Executor, Future
from contextvars import ContextVar
from typing import Any

Jobs = set[Future[Any]]

current_jobs: ContextVar[Jobs] = ContextVar("jobs")
"""Collects the unfinished jobs of a task and its children."""


def track_jobs(loop: Any) -> None:
    """Make the loop maintain `current_jobs`. Nothing changes for a task that has not set it."""
    if not isinstance(loop.run_in_executor, _RunInExecutor):
        loop.run_in_executor = _RunInExecutor(loop.run_in_executor)


class _RunInExecutor:
    """Replaces a loop's `run_in_executor`, and keeps each job in `current_jobs` until the job has ended.

    The asyncio future cannot tell that end, because a cancellation completes it while the job still runs.
    """

    def __init__(self, original: Callable[..., asyncio.Future[Any]]) -> None:
        self._original = original

    def __call__(
        self, executor: Executor | None, func: Callable[..., Any], *args: Any
    ) -> asyncio.Future[Any]:
        if (jobs := current_jobs.get(None)) is None:
            return self._original(executor, func, *args)

        if executor is not None:
            job = executor.submit(func, *args)
            result = asyncio.wrap_future(job)
        else:  # The loop reveals neither its default executor nor that executor's future.
            job = Future()
            result = self._original(None, _run, job, func, *args)
            # This ends a job that was cancelled before its start. A running `Future` ignores `cancel`.
            result.add_done_callback(lambda _: job.cancel())

        jobs.add(job)
        job.add_done_callback(jobs.discard)
        return result


def _run(job: Future[Any], function: Callable[..., Any], *arguments: Any) -> Any:
    """Call the function in the default executor's thread, and make `job` show whether it is running."""
    if not job.set_running_or_notify_cancel():
        return None
    try:
        return function(*arguments)
    finally:
        job.set_result(None)
