"""Errors for Spark batch jobs and periodic tasks."""

from __future__ import annotations

from scalable.domain.errors.base import ScalableError


class JobNotFound(ScalableError):
    """Job {job_id} does not exist."""

    code = "job_not_found"
    hint_template = "List the jobs to check the ID. Only recent jobs are retained."
    job_id: str


class JobBusy(ScalableError):
    """Another {kind} job is already queued or running: {job_id}."""

    code = "job_busy"
    hint_template = "Wait for that job to finish, or cancel it."
    kind: str
    job_id: str


class JobEnded(ScalableError):
    """Job {job_id} has already finished with state {state}."""

    code = "job_ended"
    hint_template = "Submit a new job to run it again."
    job_id: str
    state: str


class JobFileNotFound(ScalableError):
    """Job {job_id} has no file named {file}."""

    code = "job_file_not_found"
    hint_template = "Check the file list in the job's result. Files are deleted together with their job."
    job_id: str
    file: str


class ScheduleNotFound(ScalableError):
    """Periodic task {schedule} does not exist."""

    code = "schedule_not_found"
    hint_template = "List the schedules to check the name. Celery beat registers them when it starts."
    schedule: str
