"""What a request does to a replication rule, here or on the peer, and the words for that."""

from typing import NamedTuple

from scalable.domain.replication import NO_BACKLOG_QUOTA
from scalable.domain.units import SIZE


class RuleChange(NamedTuple):
    """A quota of None stands for no rule. `scope` is the rule's, which can be the namespace of a topic."""

    peer: str
    scope: str
    old_quota_bytes: int | None
    new_quota_bytes: int | None
    is_on_peer: bool = False
    is_paused: bool = False
    peer_snapshot: str | None = None
    """When the peer's rule was read."""

    @property
    def description(self) -> str:
        """The rest of a sentence that starts with "This change"."""
        old, new = self.old_quota_bytes, self.new_quota_bytes
        place = f"on {self.peer}" if self.is_on_peer else "here"
        rule = f"{'paused rule' if self.is_paused else 'rule'} for {self.scope} {place}"

        if new is None:
            return f"finds no {rule}" if old is None else f"removes the {rule}"
        if old is None:
            loss = "" if new == NO_BACKLOG_QUOTA else ", above which the oldest messages are not replicated"
            return f"adds a {rule}, with {_describe_quota(new)}{loss}"
        if old == new:
            return f"keeps the {rule}, with {_describe_quota(old)}"
        return f"gives the {rule} {_describe_quota(new)} instead of {_describe_quota(old)}"


def _describe_quota(quota_bytes: int) -> str:
    if quota_bytes == NO_BACKLOG_QUOTA:
        return "no backlog quota"
    return f"a backlog quota of {SIZE.format(quota_bytes)}"
