"""Errors of leases, nodes, topic leadership and database failover."""

from scalable.domain.errors.base import Conflict, NotFound, ScalableError, TemporaryFailure


class DatabaseRolledBack(Conflict):
    """A client discards all its positions."""

    code = "database_rolled_back"
    message_template = (
        "A database restore or failover lost data of {topic} that this client or checkpoint saw: {problem}."
    )
    hint_template = (
        "Create a new client. Resent messages repeat for the subscriptions and peers that already got them. "
        "Replace a checkpoint with one from before the restore point, or start from a time."
    )
    topic: str
    problem: str


class UpgradeIncomplete(Conflict):
    code = "upgrade_incomplete"
    message_template = "{feature} needs version {version}, but these processes are older: {processes}."
    hint_template = "Finish the upgrade and try again. A process that has stopped counts for 20 more seconds."
    feature: str
    version: str
    processes: str


class LeaseLost(Conflict):
    code = "lease_lost"
    message_template = "The lease on {resource} (token {token}) was taken over by another process."
    hint_template = "Stop working on this resource. The new lease holder continues the work."
    resource: str
    token: int | str


class TermSuperseded(Conflict):
    code = "term_superseded"
    message_template = "Leadership term {term} of {topic} was superseded by term {current_term}."
    hint_template = "Look up the topic's leader again."
    topic: str
    term: int
    current_term: int


class NodeNotFound(NotFound):
    code = "node_not_found"
    message_template = "Node {node_id} does not exist."
    hint_template = "List the nodes to check the ID. Dead nodes are removed automatically."
    node_id: str


class MoveRefused(Conflict):
    code = "move_refused"
    message_template = "Topic {topic} cannot move: {problem}."
    hint_template = "Retry when that has changed, or choose another node or topic."
    topic: str
    problem: str


class TopicMoved(TemporaryFailure):
    """A node logs this when it closes a producer or consumer of Pulsar's clients."""

    code = "topic_moved"
    message_template = "Topic {topic} has moved to another node."
    hint_template = "The client reconnects by itself."
    topic: str


class NotLeader(ScalableError):
    """If `url` is empty, a client retries with backoff."""

    code = "not_leader"
    http_status = 421
    message_template = "This node is not the leader of {topic}. The leader is {url}."
    hint_template = "Connect to {url}."
    topic: str
    url: str


class LeaderUnreachable(TemporaryFailure):
    """Only a consumer that has asked for a relay gets this error. The SDK retries."""

    code = "leader_unreachable"
    message_template = "Node {node} cannot relay to the leader of {topic} at {url}: {problem}."
    hint_template = (
        "If this persists, check that the nodes reach each other at their SCALABLE_NODE_URL,"
        " and have the same version and token secret."
    )
    topic: str
    node: str
    url: str
    problem: str


class NoLeader(TemporaryFailure):
    code = "no_leader"
    message_template = "Topic {topic} currently has no leader."
    hint_template = "Retry after a short delay. A leader is elected on demand."
    topic: str
