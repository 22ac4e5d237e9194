"""Errors for leases, nodes and topic leadership."""

from __future__ import annotations

from scalable.domain.errors.base import ScalableError


class LeaseLost(ScalableError):
    """The lease on {resource} (token {token}) was taken over by another process."""

    code = "lease_lost"
    hint_template = "Stop working on this resource. The new lease holder continues the work."
    resource: str
    token: int | str


class TermSuperseded(ScalableError):
    """Leadership term {term} of {topic} was superseded by term {current_term}."""

    code = "term_superseded"
    hint_template = "Look up the topic's leader again."
    topic: str
    term: int
    current_term: int


class NodeNotFound(ScalableError):
    """Node {node_id} does not exist."""

    code = "node_not_found"
    hint_template = "List the nodes to check the ID. Dead nodes are removed automatically."
    node_id: str


class NotLeader(ScalableError):
    """This node is not the leader of {topic}. The leader is {url}."""

    code = "not_leader"
    hint_template = "Connect to {url}."
    topic: str
    url: str


class NoLeader(ScalableError):
    """Topic {topic} currently has no leader."""

    code = "no_leader"
    hint_template = "Retry after a short delay. A leader is elected on demand."
    topic: str
