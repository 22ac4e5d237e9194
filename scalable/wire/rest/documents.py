"""The plan for a configuration file."""

from typing import TypedDict

from scalable.wire.rest.configuration import ChangeReport


class ConfigWarning(TypedDict):
    """A caution about a file. `names` has what it concerns, such as `topic/subscription`."""

    kind: str
    message: str
    names: list[str]


class ConfigPlan(ChangeReport):
    """The changes that a file asks for. It is `complete` if none remains to be made.

    The topics and subscriptions that the file omits stay as they are, and are no difference.
    """

    namespace: str
    omittedTopics: list[str]
    omittedSubscriptions: list[str]
    warnings: list[ConfigWarning]
