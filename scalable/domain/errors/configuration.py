"""Errors of a list of changes."""

from scalable.domain.errors.base import Conflict


class ChangeConflict(Conflict):
    code = "change_conflict"
    message_template = "Cannot change {change}: {problem}."
    hint_template = "Preview the change again, and check that you still want it."
    change: str
    problem: str


class ChangeHarmful(Conflict):
    code = "change_harmful"
    message_template = "Nothing was changed, because the new {change} {effect}."
    hint_template = (
        "Preview all effects. To accept them, pass allowDisruption, or --allow-disruption in the CLI."
    )
    change: str
    effect: str
