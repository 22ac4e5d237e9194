"""Spark's batch jobs."""

from typing import Any, TypedDict

from scalable.wire.rest.common import Page


class JobProgress(TypedDict):
    """Progress of a job. `total` grows as Spark plans more work."""

    done: int
    total: int


class Job(TypedDict):
    """A batch job. `result.files` lists the files that can be downloaded."""

    jobId: str
    kind: str
    state: str
    options: dict[str, Any]
    actor: str
    createdAtMs: int
    startedAtMs: int | None
    endedAtMs: int | None
    attempts: int
    cancelRequested: bool
    stages: JobProgress
    tasks: JobProgress
    result: dict[str, Any] | None
    error: str


class JobPage(Page):
    """A page of jobs, newest first."""

    jobs: list[Job]
