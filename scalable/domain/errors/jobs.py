"""Errors of Spark's batch jobs and of periodic tasks."""

from scalable.domain.errors.base import Conflict, NotFound, TemporaryFailure


class JobNotFound(NotFound):
    code = "job_not_found"
    message_template = "Job {job_id} does not exist."
    hint_template = "List the jobs to check the ID. Only recent jobs are retained."
    job_id: str


class JobBusy(Conflict):
    code = "job_busy"
    message_template = "Another {kind} job is already queued or running: {job_id}."
    hint_template = "Wait for that job to finish, or cancel it."
    kind: str
    job_id: str


class NoLoadHistory(Conflict):
    code = "no_load_history"
    message_template = "No load has been recorded yet."
    hint_template = "The load reporter records it a few minutes after a topic has had traffic."


class JobEnded(Conflict):
    code = "job_ended"
    message_template = "Job {job_id} has already finished with state {state}."
    hint_template = "Submit a new job to run it again."
    job_id: str
    state: str


class JobFileNotFound(NotFound):
    code = "job_file_not_found"
    message_template = "Job {job_id} has no file named {file}."
    hint_template = "Check the file list in the job's result. Files are deleted together with their job."
    job_id: str
    file: str


class SparkStorageUnavailable(TemporaryFailure):
    code = "spark_storage_unavailable"
    message_template = "The node cannot read the storage of the Spark jobs."
    hint_template = "Try again. If this persists, check the node's log and its SCALABLE_SPARK_STORAGE."


class ReportNotFound(NotFound):
    code = "report_not_found"
    message_template = "There is no daily report for {day}."
    hint_template = "List the reports to see their days. A superuser can create one with a daily_report job."
    day: str


class CapacityReportNotFound(NotFound):
    code = "capacity_report_not_found"
    message_template = "There is no capacity report yet."
    hint_template = "Wait for the nightly Spark job. A superuser can create one with a daily_report job."


class ActivityUnknown(Conflict):
    code = "activity_unknown"
    message_template = "It is not known which topics are in use, because {problem}."
    hint_template = "Wait for the nightly Spark job. A superuser can start it as a daily_report job."
    problem: str


class ScheduleNotFound(NotFound):
    code = "schedule_not_found"
    message_template = "Periodic task {schedule} does not exist."
    hint_template = "List the schedules to check the name. Celery beat registers them when it starts."
    schedule: str
