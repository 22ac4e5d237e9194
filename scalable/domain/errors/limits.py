"""Errors for work that exceeds a limit, a quota or the disk."""

from scalable.domain.errors.base import PreconditionFailed, ScalableError

LIMIT_REMEDY = "Delete what is no longer needed, or ask an operator to raise the limit."


class TooManyRequests(ScalableError):
    code = "too_many_requests"
    http_status = 429
    message_template = "Too many requests: the limit on {limit_name} is {limit}."
    hint_template = "Try again in {retry_after_seconds:.1f} seconds."
    limit: int
    retry_after_seconds: float
    limit_name: str = "requests"


class Throttled(TooManyRequests):
    """A tenant or namespace is at a limit on a rate or on connections. The request changed nothing."""

    code = "throttled"
    message_template = "The {limit_name} limit of {resource} has been reached. It is {limit}."
    hint_template = "Try again in {retry_after_seconds:.1f} seconds, or ask an operator to raise the limit."
    resource: str


class RedriveRunning(Throttled):
    """The request changed nothing. The SDK and the CLI repeat it."""

    code = "redrive_running"
    message_template = "Another redrive is publishing the same dead letters of {resource}."
    hint_template = "Let it finish, or try again in {retry_after_seconds:.1f} seconds."


class LimitExceeded(PreconditionFailed):
    """A tenant, namespace or topic has no room for what the request would create."""

    code = "limit_exceeded"
    message_template = (
        "The {limit_name} limit of {resource} is {limit}, and this request would need {needed}."
    )
    hint_template = "{remedy}"
    resource: str
    limit_name: str
    limit: int
    needed: int
    remedy: str = LIMIT_REMEDY


class RateLimitUnconfirmed(ScalableError):
    code = "rate_limit_unconfirmed"
    http_status = 409
    message_template = (
        "The rate limit of subscription {subscription} is stored, but a node has not applied it."
    )
    hint_template = "Check the cluster's health, and repeat the request until it succeeds."
    subscription: str


class QuotaExceeded(ScalableError):
    """A producer fails this batch and the later messages for its segment. The connection stays usable."""

    code = "quota_exceeded"
    http_status = 507
    message_template = (
        "{resource} has reached its {quota} quota: {used_bytes} of {limit_bytes} bytes are in use."
    )
    hint_template = (
        "Raise the quota, or run `scalable-topics problems` to see what fills it. "
        "Then resend the rejected messages."
    )
    resource: str
    quota: str
    used_bytes: int
    limit_bytes: int


class DiskFull(ScalableError):
    """A producer reacts as it does to `quota_exceeded`."""

    code = "disk_full"
    http_status = 507
    message_template = "The server is not accepting messages because its disk is full or almost full."
    hint_template = (
        "Enlarge the disk, or let consumers and replication catch up. Then resend the rejected messages."
    )
