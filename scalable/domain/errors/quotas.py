"""Errors for writes that the server has no space for."""

from __future__ import annotations

from scalable.domain.errors.base import ScalableError


class QuotaExceeded(ScalableError):
    """{resource} has reached its {quota} quota: {used_bytes} of {limit_bytes} bytes are in use."""

    code = "quota_exceeded"
    hint_template = (
        "Consume or clear the backlog, delete unused subscriptions, or raise the quota. "
        "Then resend the rejected messages."
    )
    resource: str
    quota: str
    used_bytes: int
    limit_bytes: int


class DiskFull(ScalableError):
    """The server is not accepting messages because its disk is almost full."""

    code = "disk_full"
    hint_template = (
        "Consume backlogs, delete unused topics or subscriptions, or free disk space. "
        "Then resend the rejected messages."
    )
