"""Request and response types for batch jobs."""

from typing import Annotated, Any, Literal

import msgspec
from msgspec import UNSET, Meta, UnsetType

from scalable.api.core.parsing import Body
from scalable.api.rest.schemas.common import Page, PageQuery, PageSize
from scalable.domain.jobs import MAX_POLICIES
from scalable.metadata.jobs import JobRecord

Kind = Literal["daily_report", "compact", "policy_replay"]
State = Literal["QUEUED", "RUNNING", "SUCCEEDED", "FAILED", "CANCELLED"]
Day = Annotated[str, Meta(extra_json_schema={"format": "date"})]
"""An ISO 8601 date. The domain layer validates it and has the better error message."""
Rate = Annotated[float, Meta(ge=0)]
NamespaceText = Annotated[str, Meta(max_length=511, pattern=r"^[^\x00]*$")]


class JobsQuery(PageQuery):
    kind: Kind | None = None
    state: State | None = None
    limit: PageSize = 50


class StartJobBody(Body):
    """A request to start a job. Options that do not apply to its `kind` are rejected.

    A policy replay compares the built-in `profiles` and the custom `policies`, which are keyed by label.
    """

    kind: Kind
    day: Day | UnsetType = UNSET
    last_day: Day | UnsetType = UNSET
    before: Day | UnsetType = UNSET
    namespace: NamespaceText | UnsetType = UNSET
    segment_rate: Rate | UnsetType = UNSET
    capacity: Rate | UnsetType = UNSET
    max_segments: Annotated[int, Meta(ge=1)] | UnsetType = UNSET
    warm_up_seconds: Rate | UnsetType = UNSET
    profiles: Annotated[list[str], Meta(max_length=MAX_POLICIES)] | UnsetType = UNSET
    policies: Annotated[dict[str, Any], Meta(max_length=MAX_POLICIES)] | UnsetType = UNSET

    def options(self) -> dict[str, Any]:
        """Return the options that were set, under their JSON names."""
        options: dict[str, Any] = msgspec.to_builtins(self)
        del options["kind"]
        return options


class JobProgressBody(Body):
    """Progress of a job. `total` grows as Spark plans more work."""

    done: int
    total: int


class JobBody(Body):
    """A batch job. `result.files` lists the files that can be downloaded."""

    job_id: str
    kind: str
    state: str
    options: dict[str, Any]
    actor: str
    created_at_ms: int
    started_at_ms: int | None
    ended_at_ms: int | None
    attempts: int
    cancel_requested: bool
    stages: JobProgressBody
    tasks: JobProgressBody
    result: dict[str, Any] | None
    error: str


class JobPage(Page):
    """A page of jobs, newest first."""

    jobs: list[JobBody]


def serialize_job(job: JobRecord) -> dict[str, Any]:
    return {
        "jobId": job.job_id,
        "kind": job.kind.value,
        "state": job.state.value,
        "options": dict(job.options),
        "actor": job.actor,
        "createdAtMs": job.created_at_ms,
        "startedAtMs": job.started_at_ms,
        "endedAtMs": job.ended_at_ms,
        "attempts": job.attempts,
        "cancelRequested": job.cancel_requested,
        "stages": {"done": job.counts.stages_done, "total": job.counts.stages_total},
        "tasks": {"done": job.counts.tasks_done, "total": job.counts.tasks_total},
        "result": None if job.result is None else dict(job.result),
        "error": job.error,
    }
