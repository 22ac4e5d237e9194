"""Admin operations for Spark batch jobs."""

from collections.abc import Mapping
from typing import Any, Literal, cast

from scalable.client.admin.http import Json, RestClient, join_path, page_items
from scalable.wire import rest

JobKind = Literal["daily_report", "compact", "policy_replay"]
JOB_ROOT = "/admin/v2/jobs"


class JobAdmin(RestClient):
    """Batch job methods of `Admin`. They require a superuser."""

    def start_job(self, kind: JobKind, options: Mapping[str, Any] | None = None) -> rest.Job:
        """Start a Spark batch job and return it. Requires a superuser.

        Args:
            kind: The job to run.
            options: Job options by their REST names, such as `day`, `namespace` and `policies`.

        Raises:
            JobBusy: A job of this kind is already queued or running.
            InvalidParameter: An option is invalid.
            MalformedPolicy: A policy field cannot be parsed.
            PolicyInvalid: The policy's values are out of range or inconsistent.
        """
        return cast("rest.Job", self._object("POST", JOB_ROOT, json={"kind": kind, **(options or {})}))

    def list_jobs(
        self, *, kind: str = "", state: str = "", limit: int = 50, offset: int = 0
    ) -> list[rest.Job]:
        """Return batch jobs, newest first.

        Args:
            kind: Filter by job kind.
            state: Filter by state.
            limit: The page size.
            offset: The number of results to skip.
        """
        filters = {"kind": kind, "state": state}
        params: Json = {name: value for name, value in filters.items() if value}
        return page_items(
            self._json("GET", JOB_ROOT, params={**params, "limit": limit, "offset": offset}), "jobs"
        )

    def get_job(self, job_id: str) -> rest.Job:
        """Return a job's state, progress and result.

        Raises:
            JobNotFound: The job does not exist.
        """
        return cast("rest.Job", self._object("GET", f"{JOB_ROOT}/{join_path(job_id)}"))

    def cancel_job(self, job_id: str) -> rest.Job:
        """Cancel an unfinished job and return it.

        Raises:
            JobNotFound: The job does not exist.
            JobEnded: The job has already finished.
        """
        return cast("rest.Job", self._object("POST", f"{JOB_ROOT}/{join_path(job_id, 'cancel')}"))

    def get_job_file(self, job_id: str, file: str) -> bytes:
        """Return the contents of a job's output file.

        Raises:
            JobNotFound: The job does not exist.
            JobFileNotFound: The job produced no such file.
        """
        return self._download(f"{JOB_ROOT}/{join_path(job_id, 'files', file)}").content
