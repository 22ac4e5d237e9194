"""Errors of autoscaling policies, scaling windows and load reports."""

from scalable.domain.errors.base import InvalidRequest, NotFound, PreconditionFailed


class MalformedPolicy(InvalidRequest):
    code = "malformed_policy"
    message_template = "Invalid value {value} for policy field {field}: {problem}."
    hint_template = "See the autoscaling policy reference. Omit a field to inherit its value."
    field: str
    value: str
    problem: str


class PolicyInvalid(PreconditionFailed):
    code = "policy_invalid"
    message_template = "The effective policy is invalid: {problem}."
    hint_template = (
        "Check the effective policy. Omitted fields are inherited from the namespace, profile or defaults."
    )
    problem: str
    violations: list[str]


class MalformedLoadReport(InvalidRequest):
    code = "malformed_load_report"
    message_template = "Malformed load report: {problem}."
    hint_template = (
        "Send rates as finite, non-negative numbers, and windows and times as integer milliseconds."
    )
    problem: str


class ScalingWindowEnded(InvalidRequest):
    code = "scaling_window_ended"
    message_template = "A scaling window that opens at {starts_at} ({time_zone}) has already ended."
    hint_template = "Choose a later date, or leave the window out."
    starts_at: str
    time_zone: str


class ScalingWindowNotFound(NotFound):
    code = "scaling_window_not_found"
    message_template = "{scope} has no scaling window with the id {window_id}."
    hint_template = "It may have been changed or removed. An edit changes the id, so list the windows again."
    scope: str
    window_id: str
