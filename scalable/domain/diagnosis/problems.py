"""Problems, their thresholds and the sentences that describe them."""

import shlex
from collections import ChainMap
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple, get_args

from msgspec import to_builtins

from scalable.domain.attached.subscriptions import is_sendable
from scalable.domain.effects import describe_size
from scalable.domain.failover import SETTINGS_FIX, Difference
from scalable.domain.load import MINUTE_MS
from scalable.domain.names import TOPIC_SCHEME, TopicName
from scalable.domain.quotas import QuotaAction, QuotaKeeper, QuotaUsage
from scalable.domain.replication import LinkState, find_peer
from scalable.domain.retention import Keeper
from scalable.domain.stats import LAGGING_MS
from scalable.domain.subscriptions.dead_letters import TOPIC_PROPERTY, TOPIC_SUFFIX
from scalable.domain.subscriptions.jobs import StreamJob
from scalable.domain.subscriptions.lag import OBSERVATION_MS, Explanation, Lag, Obstacle
from scalable.domain.subscriptions.pending import MAX_BLOCKED_KEYS, MAX_PENDING_MESSAGES
from scalable.domain.subscriptions.standby import Sharing
from scalable.domain.timelines import MAX_LOST_RANGES, LostRange
from scalable.domain.versions import OLDEST_COMPATIBLE_VERSION

ProblemKind = Literal[
    "service",
    "credential",
    "loss",
    "quota",
    "transaction",
    "autoscaling",
    "overload",
    "replication",
    "idle",
    "lag",
    "dead_letters",
    "capacity",
    "storage",
]
"""Causes come before their symptoms. Kinds of the same severity take turns in this order."""
Severity = Literal["critical", "warning"]
KINDS: tuple[ProblemKind, ...] = get_args(ProblemKind)
CLUSTER_ONLY_KINDS: tuple[ProblemKind, ...] = ("service", "credential")
"""Problems of these kinds never belong to a tenant."""
StatusFilter = Literal["healthy", "unhealthy", ProblemKind]
"""Selects the topics without a problem, those with any, or those whose most urgent one is of a kind."""

# Thresholds

OFF = -1


@dataclass(frozen=True, slots=True)
class Thresholds:
    """The values at which a problem starts. `OFF` disables one."""

    lag_seconds: int = LAGGING_MS // 1000
    blocked_seconds: int = 30
    overload_seconds: int = 0
    dead_letters: int = 1
    quota_percent: int = 100
    replication_lag_seconds: int = 60
    idle_seconds: int = OFF

    @classmethod
    def resolve(cls, *levels: Mapping[str, int] | None) -> Thresholds:
        """Combine the overrides field by field. Pass the most specific level, which wins, first."""
        overrides = ChainMap(*(dict(level) for level in levels if level))
        # A later version may have stored further thresholds.
        return cls(**{name: value for name, value in overrides.items() if name in cls.__dataclass_fields__})

    def is_lagging(self, lag_ms: int) -> bool:
        return reaches(lag_ms / 1000, self.lag_seconds)

    def is_full(self, used_bytes: int, limit_bytes: int) -> bool:
        return reaches(100 * used_bytes // limit_bytes, self.quota_percent)


def reaches(value: float, threshold: int) -> bool:
    return threshold != OFF and value >= threshold


# Problems

SUBSCRIPTION_SUBJECT = "subscriptions/"
"""Tells a subscription from a peer in the subject of a replication problem."""
OUTLOOK_SUBJECT = "outlook/"
"""Starts the subject of a capacity problem."""
KIND_TITLES: Mapping[ProblemKind, str] = {"loss": "Messages lost", "service": "Service unhealthy"}
CAUSE_TITLES = {
    "DISABLED": "autoscaling is off",
    "MAX_SEGMENTS": "segment limit",
    "REJECTED": "split rejected",
    "SEGMENT_TOO_NARROW": "single key hash",
    "hidden": "",
    "left_subscription": "left on a dead-letter topic",
    "max_consumers": "consumer limit",
    "message_ttl": "message TTL",
    "no_gain": "more consumers did not help",
    "open": "blocks consumers",
    "outdated_brokers": "Pulsar is outdated",
    "stale_topics": "stale topics in Pulsar",
    "topic_limit": "too many topics in Pulsar",
    "unhandled": "",
    "unreachable": "Pulsar is unreachable",
}
"""The kinds and causes whose codes do not read well as words."""


class Resource(NamedTuple):
    """What a problem affects: a topic, a namespace, a tenant or, if all parts are empty, the cluster."""

    tenant: str = ""
    namespace: str = ""
    topic: str = ""
    incarnation: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Problem:
    """Something that needs an operator. Its text never contains a message's key or value.

    `subject` names the subscription, peer, service or limit, if any. `details` is JSON, and always has a
    `cause`. `problem_id` is None until the problem is stored. `changed_at_ms` is when its cause or severity
    last changed, if ever. `owner` and `runbook` are the topic's `Contact`.
    """

    kind: ProblemKind
    severity: Severity
    summary: str
    fix: str
    started_at_ms: int
    tenant: str = ""
    namespace: str = ""
    topic: str = ""
    incarnation: int | None = None
    subject: str = ""
    details: Mapping[str, Any] = field(default_factory=dict)
    problem_id: int | None = None
    changed_at_ms: int | None = None
    silenced_until_ms: int | None = None
    owner: str = ""
    runbook: str = ""

    @property
    def cause(self) -> str:
        return str(self.details.get("cause", ""))

    @property
    def title(self) -> str:
        """The kind and the cause in a few words, such as "Lag: no consumers"."""
        kind = KIND_TITLES.get(self.kind, self.kind.replace("_", " ").capitalize())
        cause = CAUSE_TITLES.get(self.cause, self.cause.replace("_", " ").lower())
        return f"{kind}: {cause}" if cause else kind

    @property
    def key(self) -> tuple[object, ...]:
        """What stays the same while the problem lasts."""
        return self.kind, self.tenant, self.namespace, self.incarnation, self.subject

    @property
    def path(self) -> str:
        """`tenant/namespace/topic`, or as much of it as the problem has."""
        return "/".join(filter(None, (self.tenant, self.namespace, self.topic)))

    @property
    def subscription(self) -> str | None:
        if self.kind == "replication" and self.subject.startswith(SUBSCRIPTION_SUBJECT):
            return self.subject.removeprefix(SUBSCRIPTION_SUBJECT)
        return self.subject if self.kind == "lag" else None

    @property
    def rank(self) -> tuple[str, int, int]:
        """Sorts the most urgent problem first."""
        return self.severity, KINDS.index(self.kind), self.started_at_ms

    @property
    def group(self) -> tuple[object, ...]:
        """What the problems have in common that the console shows as one line."""
        return self.kind, self.cause, self.subscription

    def has_words(self, words: tuple[str, ...]) -> bool:
        """Whether each of these lower-case words is part of the path, the subscription or the title."""
        text = f"{self.path} {self.subscription or ''} {self.title}".lower()
        return all(word in text for word in words)

    def to_json(self) -> dict[str, Any]:
        """Return the form that the REST API and webhooks share."""
        return {
            "id": self.problem_id,
            "kind": self.kind,
            "severity": self.severity,
            "title": self.title,
            "summary": self.summary,
            "fix": self.fix,
            "startedAtMs": self.started_at_ms,
            "changedAtMs": self.changed_at_ms,
            "silencedUntilMs": self.silenced_until_ms,
            "resource": self.path,
            "topic": self.path if self.topic else None,
            "subscription": self.subscription,
            "owner": self.owner or None,
            "runbook": self.runbook or None,
            "details": dict(self.details),
        }


class ProblemFilter(NamedTuple):
    """Selects current problems. `to_ms` leaves out those whose present cause and severity began later."""

    kind: ProblemKind | None = None
    words: tuple[str, ...] = ()
    is_silenced: bool | None = None
    to_ms: int | None = None

    def matches(self, problem: Problem) -> bool:
        return (
            self.kind in {None, problem.kind}
            and self.is_silenced in {None, problem.silenced_until_ms is not None}
            and (self.to_ms is None or (problem.changed_at_ms or problem.started_at_ms) <= self.to_ms)
            and problem.has_words(self.words)
        )


def split_words(text: str) -> tuple[str, ...]:
    """Return the words of a search, in which a topic can have its scheme."""
    return tuple(text.lower().replace(TOPIC_SCHEME, "").split())


class Finding(NamedTuple):
    """What one run has found. It becomes a problem once the runs have found it for `wait_ms`."""

    kind: ProblemKind
    severity: Severity
    resource: Resource
    summary: str
    fix: str
    details: Mapping[str, Any]
    subject: str = ""
    since_ms: int | None = None
    """The start, if it is known to precede the first run that finds it."""
    wait_ms: int = 0

    def to_problem(self, *, now_ms: int) -> Problem:
        return Problem(
            kind=self.kind,
            severity=self.severity,
            summary=self.summary,
            fix=self.fix,
            started_at_ms=self.since_ms or now_ms,
            subject=self.subject,
            details=self.details,
            **self.resource._asdict(),
        )


# The sentences of each kind

NAMED_RANGES = 3
NAMED_WRITERS = 5
SPLITS_AT_RISK_PERCENT = 99
"""A split needs room for all its children, so it can be refused before a limit is full."""
LOAD_WORDS = {
    "msgRateIn": ("receives", "messages"),
    "bytesRateIn": ("receives", "bytes"),
    "msgRateOut": ("delivers", "messages"),
    "bytesRateOut": ("delivers", "bytes"),
}
HOT_KEY_FIX = (
    "If the busiest key's messages need no order, spread them over several keys."
    " If its clients keep up, raise the split threshold."
)
OBSTACLES = {
    "SEGMENT_TOO_NARROW": ("its load comes from a single key hash", HOT_KEY_FIX),
    "HOT_KEY": ("one key has nearly all of its load", HOT_KEY_FIX),
    "DISABLED": ("autoscaling is off", "Turn on autoscaling, or split the segment manually."),
    "MAX_SEGMENTS": ("the topic has reached its segment limit", "Raise maxSegments in the topic's policy."),
    "REJECTED": (
        "the autoscaler's request was rejected",
        "Read the last decision. The tenant or the namespace may have reached its segment limit.",
    ),
    "OPERATION_FAILED": ("the last split failed", "Read the operation's error, and then retry it."),
    "OPERATION_ABORTED": ("the last split was aborted", "Split the segment manually, or wait for the retry."),
    "SPLIT_COOLDOWN": (
        "the cooldown after the last split has not ended",
        "Split the segment manually, or shorten splitCooldownSeconds.",
    ),
}
"""Why a segment cannot be split, and the fix."""
NODE_OBSTACLES = {
    **OBSTACLES,
    "HOT_KEY": (
        "one key has nearly all of its load",
        "If the busiest key's messages need no order, spread them over several keys."
        " Otherwise, send them in larger batches.",
    ),
    "SINGLE_NODE": (
        "there is no other node",
        "Add a node, and the topic splits by itself if its policy allows that. Or send larger batches.",
    ),
    "NODES_BUSY": (
        "no other node has room",
        "Add a node, and the topic spreads by itself if its policy allows that. Or send larger batches.",
    ),
    "NODE_BYPASSED": (
        "clients do not use the other nodes of the topic",
        "Make sure that producers and consumers can reach every node at its SCALABLE_NODE_URL.",
    ),
    "ALREADY_SPREAD": (
        "no split would spread the topic more evenly",
        "Send larger batches, or reduce the node's other load. The node's problem says what that is.",
    ),
}
"""Why a split does not relieve a saturated node, and the fix."""
MAKE_ROOM = (
    "let consumers and replication catch up. That frees the space of topics whose retention is not forever."
)
"""It suggests no deletion, because a standby's topics and subscriptions look unused."""
QUOTAS = {
    "storage": ("The topic", "its storage quota", "Raise the quota"),
    "backlog": ("A backlog", "the backlog quota", "Raise the quota"),
    "total_storage": ("The namespace", "its storage quota", "Ask a superuser to raise the quota"),
    "tenant_storage": ("The tenant", "its storage limit", "Ask a superuser to raise the limit"),
    "disk": ("The tenant", "its share of the nearly full disk", "Enlarge the disk"),
}
"""What is full, its limit, and how to raise that limit."""
LINK_QUOTA_WARNING_RATIO = 0.8
LARGE_LINK_BACKLOG_GIB = 10
FORGOTTEN_PAUSE_MS = 86_400_000
LINK_FIXES = {
    LinkState.WAITING: "Start a replicator.",
    LinkState.UNREACHABLE: "Repair the peer or the network. Replication then catches up by itself.",
    LinkState.PAUSED: "Resume the link.",
    LinkState.REPLICATING: "Wait if the lag shrinks. Otherwise, check the peer's load and the bandwidth.",
}
"""How to shrink a link's backlog, by its state."""
SHARING_OBSTACLES: Mapping[Obstacle, tuple[str, str]] = {
    "sole_consumer": (
        "an Exclusive or Failover consumer reads the whole topic",
        "If only each key needs an order, replace it with Key_Shared consumers of the same subscription.",
    ),
    "exclusive": (
        "the subscription is exclusive",
        "If only each key needs an order, let its consumers share segments.",
    ),
    "encrypted_batches": (
        "encrypted batches hide their keys",
        "Turn off batching in the producers. Once this backlog is gone, let the consumers share segments.",
    ),
    "checkpoint_group": (
        "a checkpoint group gives each segment to one consumer",
        "Check that its consumers commit. Make them faster, or split the segment to spread new messages.",
    ),
    "range_limit": (
        "the subscription has reached its limit of key ranges",
        "Raise the tenant's or namespace's cursors limit if that is reached. Otherwise, make the consumers"
        " faster. A split would spread only new messages.",
    ),
}
"""Why consumers cannot share a backlog, and the fix."""
SKIPPABLE_CAUSES = frozenset({"blocked_limit", "failing_message", "stuck_message"})
MOVE_WAIT_MS = 90_000
"""After a move to a peer, the old consumers still count during their session grace."""
STRANDED_WAIT_MS = 60_000
"""Longer than a standby takes to follow its peer and to be measured again."""
RESTART_WAIT_SECONDS = 15
NO_DEAD_LETTERS = "A consumer of a namespace or a pattern gets no dead-letter topic unless it asks for one."


def describe_lag(resource: Resource, subscription: str, lag: Lag, explanation: Explanation) -> Finding:
    reason, fix = _describe_cause(lag, explanation)
    if explanation.cause == "no_consumers" and resource.topic.endswith(TOPIC_SUFFIX):
        fix += f" {NO_DEAD_LETTERS}"

    lag_ms = _round_lag_ms(lag)
    consumers = "" if lag.job else f" and {_count(lag.consumers, 'consumer')}"
    summary = (
        f"Subscription {subscription} is {_duration(lag_ms)} behind, with"
        f" {_count(lag.backlog, 'unacknowledged message')}{consumers}. {reason}"
    )

    details = {
        **to_builtins(explanation),
        "lagMs": lag_ms,
        "msgBacklog": lag.backlog,
        "suggestedConsumers": lag.suggested_consumers,
    }
    if lag.is_queue:
        details["queue"] = True
    if lag.sharing and lag.sharing.peers:
        details |= {"peers": lag.sharing.peer_names, "standby": lag.sharing.is_standby}
        if explanation.cause in SKIPPABLE_CAUSES:
            fix += f" A skip also applies to {_join(lag.sharing.peer_names)}."

    # Only a second run can tell whether the consumer advances, and webhooks hear of a problem once.
    is_watched = explanation.watch and (explanation.watch.consumer or not lag.is_queue)
    wait_ms = min(OBSERVATION_MS, lag.threshold_ms) if is_watched else 0
    return Finding("lag", "warning", resource, summary.strip(), fix, details, subscription, wait_ms=wait_ms)


def _round_lag_ms(lag: Lag) -> int:
    """Round down to minutes. Otherwise every run would rewrite the problem of an idle backlog."""
    whole_minutes_ms = lag.lag_ms // MINUTE_MS * MINUTE_MS
    return min(lag.lag_ms, max(LAGGING_MS, lag.threshold_ms, whole_minutes_ms))


def describe_attached_lag(
    resource: Resource,
    subscription: str,
    lag: Lag,
    explanation: Explanation,
    *,
    is_exact: bool,
    remote_name: TopicName,
) -> Finding:
    """Describe the lag of an attached topic's subscription, with fixes that work in Pulsar."""
    clear_backlog = ("clear-backlog", remote_name.path, f"--subscription={subscription}")
    start_or_clear = "Start a consumer."
    if is_sendable(subscription):
        start_or_clear += (
            " If nobody needs the messages, clear the backlog on the subscription's page. If the cluster"
            f" does not allow that here, run: pulsar-admin scalable-topics {shlex.join(clear_backlog)}"
        )

    reason, fix = {
        "no_consumers": ("", start_or_clear),
        "disconnected_consumer": (
            f"Consumer {explanation.consumer} has disconnected, and Pulsar keeps its segments for it.",
            "Start it again under the same name, or wait for the end of Pulsar's grace period.",
        ),
        "stalled_consumer": (
            f"Consumer {explanation.consumer} has stopped acknowledging messages.",
            "Read the consumer's log. Restart it if it hangs, and Pulsar delivers its messages again."
            " If it is filling a batch or just slow, raise the lag threshold.",
        ),
        "catching_up": ("It is catching up.", "Wait, or add consumers."),
        "slow_consumers": (
            "The backlog is not shrinking.",
            "Check that its consumers acknowledge every message, and that no dispatch rate in Pulsar limits"
            " them. Then make them faster, or add consumers.",
        ),
    }[explanation.cause]

    lag_ms = _round_lag_ms(lag)
    behind = _duration(lag_ms) if is_exact else f"at least {_duration(lag_ms)}"
    entries = f"{lag.backlog:,} unacknowledged {'entry' if lag.backlog == 1 else 'entries'}"
    summary = (
        f"Subscription {subscription} is {behind} behind, with {entries} and"
        f" {_count(lag.consumers, 'consumer')}. {reason}"
    )

    details = {**to_builtins(explanation), "lagMs": lag_ms, "lagExact": is_exact, "msgBacklog": lag.backlog}
    return Finding("lag", "warning", resource, summary.strip(), fix, details, subscription)


def describe_forgotten_pause(resource: Resource, subscription: str, *, paused_ms: int) -> Finding:
    days = paused_ms // FORGOTTEN_PAUSE_MS
    summary = f"Subscription {subscription} has been paused for {_count(days, 'day')}, without an end."
    fix = "Resume it, or give the pause an end. If nobody needs its messages, delete the subscription."
    return Finding("lag", "warning", resource, summary, fix, {"cause": "paused"}, subscription)


def describe_left_subscription(resource: Resource, subscription: str, thresholds: Thresholds) -> Finding:
    summary = (
        f"Subscription {subscription} has no consumers on this dead-letter topic, and keeps all new dead"
        f" letters stored. {NO_DEAD_LETTERS}"
    )
    fix = (
        "If it is not meant to handle dead letters, delete it here. Those that it has acknowledged then count"
        " as unhandled again. Otherwise, start a consumer that names this topic, or that selects the property"
        f" {TOPIC_PROPERTY}=true."
    )
    details = {"cause": "left_subscription"}
    wait_ms = min(RESTART_WAIT_SECONDS, thresholds.lag_seconds) * 1000
    return Finding("lag", "warning", resource, summary, fix, details, subscription, wait_ms=wait_ms)


def describe_expiring_pause(resource: Resource, subscription: str) -> Finding:
    summary = (
        f"Subscription {subscription} is paused, and its oldest messages are close to the topic's message"
        " TTL, which deletes them unread."
    )
    fix = "Resume the subscription, or raise the TTL."
    details = {"cause": "message_ttl", "subscription": subscription}
    return Finding("quota", "critical", resource, summary, fix, details, f"{subscription} (TTL)")


def _describe_job(job: StreamJob) -> tuple[str, str]:
    subject = f"Its {job.engine.title()} job"
    if job.state != "running":
        fix = "Start the job from its last checkpoint. If it is retired, delete the subscription."
        if job.state == "finished":
            return f"{subject} finished its last run, and has not run since.", fix
        return f"{subject} has stopped or cannot reach the server.", fix

    remedy = {
        "spark": "raise or remove its limit per trigger, or set minPartitions and add executors",
        "flink": "check that its checkpoints complete, and raise its parallelism",
        "beam": "look for a slow or failing step, and add workers",
    }[job.engine]
    return f"{subject} is running.", f"If the lag does not shrink, {remedy}."


def _describe_idle_replicated(sharing: Sharing) -> tuple[str, str]:
    """Advise consumers only if no peer can have any."""
    warning = f"Clearing the backlog would discard its messages on {_join(sharing.peer_names)} too."

    if peer := sharing.active_peer:
        return (
            f"It is a standby of {peer}, which no longer reports its progress.",
            f"Check {peer}, and resume or repair the replication. If {peer} is lost, make sure that its"
            f" consumers have stopped, and fail over. {warning}",
        )
    if unknown := _join(sharing.unknown_peers):
        return (
            f"It is replicated, and whether it has consumers on {unknown} is unknown.",
            f"Check whether its consumers run on {unknown}. Start them here only if they do not, because both"
            f" sides would process the same messages. {warning}",
        )
    return (
        "No peer has consumers for it either.",
        f"Start a consumer here. If nobody needs the subscription, delete it and its copies. {warning}",
    )


def describe_conflict(resource: Resource, subscription: str, sharing: Sharing) -> Finding:
    peers = [name for name, report in sharing.reports.items() if report.status == "conflict"]
    summary = (
        f"Subscription {subscription} shares no progress with {_join(peers) or 'a peer'}, so its consumers"
        f" cannot fail over. {sharing.conflict}"
    )
    fix = (
        "Keep the subscription whose consumers ran last, and delete the other. That affects only one"
        " installation. Then enable the replication of the one that you kept, and the peer creates a copy."
        " If the two serve different applications, disable the replication of both instead."
    )
    details = {"cause": "subscription_conflict", "peers": peers}
    subject = SUBSCRIPTION_SUBJECT + subscription
    return Finding("replication", "warning", resource, summary, fix, details, subject)


def describe_double_consumption(resource: Resource, subscription: str, sharing: Sharing) -> Finding:
    summary = (
        f"Subscription {subscription} has consumers both here and on {_join(sharing.consuming_peers)},"
        " so most messages are processed twice."
    )
    fix = "Stop the consumers on all installations but one. The remaining ones skip no message."
    details = {"cause": "consumed_twice", "peers": sharing.consuming_peers}
    subject = SUBSCRIPTION_SUBJECT + subscription
    return Finding("replication", "warning", resource, summary, fix, details, subject, wait_ms=MOVE_WAIT_MS)


def describe_stranded(resource: Resource, subscription: str, sharing: Sharing) -> Finding:
    peer = sharing.active_peer
    summary = (
        f"The standby {subscription} keeps older messages than any that {peer} waits for. They expired or"
        " were dropped there, or never arrived. They can keep all later messages stored, and a failover would"
        " deliver them late."
    )
    fix = (
        f"If the messages were produced here, replicate the topic to {peer}. Otherwise, if it has another"
        f" message TTL or quota on {peer}, set the same here. Clearing the backlog would discard newer"
        f" messages on {peer} too."
    )
    details = {"cause": "stranded_messages", "peers": [peer]}
    subject = SUBSCRIPTION_SUBJECT + subscription
    return Finding(
        "replication", "warning", resource, summary, fix, details, subject, wait_ms=STRANDED_WAIT_MS
    )


def _describe_cause(lag: Lag, explanation: Explanation) -> tuple[str, str]:
    """Return the reason for a subscription's lag, and the fix."""
    if lag.job:
        return _describe_job(lag.job)

    if explanation.cause == "no_consumers" and lag.sharing and lag.sharing.peers:
        return _describe_idle_replicated(lag.sharing)
    if explanation.cause == "disconnected_consumer" and lag.sharing and lag.sharing.consuming_peers:
        peers = _join(lag.sharing.consuming_peers)
        return (
            f"Consumer {explanation.consumer} has disconnected,"
            f" and the subscription has consumers on {peers}.",
            "Do not restart it here, because both sides would process the same messages.",
        )

    if explanation.obstacle:
        reason, fix = SHARING_OBSTACLES[explanation.obstacle]
        idle = f"Of those, {explanation.idle_consumers:,}" if explanation.idle_consumers else "More consumers"
        return f"{idle} cannot help, because {reason}.", fix

    if lag.is_queue and (sentences := _list_queue_sentences(explanation).get(explanation.cause)):
        return sentences
    return _list_cause_sentences(lag, explanation)[explanation.cause]


def _list_queue_sentences(explanation: Explanation) -> Mapping[str, tuple[str, str]]:
    """Like `_list_cause_sentences`, for the causes that name a queue's jobs."""
    job = f"{explanation.segment_id}:{explanation.offset}"
    return {
        "stuck_message": (
            f"Consumer {explanation.consumer} has held job {job} for {_duration(explanation.held_ms or 0)}.",
            "Read the consumer's log. Disconnect it if it hangs, and another consumer gets its jobs."
            " If the job is just long, raise the lag threshold.",
        ),
        "failing_jobs": (
            f"Many jobs are failing ({explanation.jobs or 0:,}).",
            "More consumers would not help. Read the retrying jobs' errors, and repair the cause.",
        ),
        "failing_message": (
            f"Job {job} has failed {_count(explanation.attempts or 0, 'time')}.",
            "Read the consumers' logs. Repair the handler, cancel the job, or keep it as a dead letter.",
        ),
        "open_transaction": (
            f"Job {job} is acknowledged in a transaction that is still open.",
            "If the transaction's application has stopped, abort it, or wait until it times out.",
        ),
    }


def _list_cause_sentences(lag: Lag, explanation: Explanation) -> Mapping[str, tuple[str, str]]:
    """Return the reason and the fix by cause. Only the sentences of `explanation.cause` are meaningful."""
    # Not "after a timeout", which sounds like the ack timeout of Pulsar's clients. That one repeats messages.
    acknowledge = "acknowledge also when receive times out"
    if_batching = f"make it {acknowledge}" if explanation.is_awaited else "raise the lag threshold"
    awaited = (
        " A handover or a later segment waits for its acknowledgement." if explanation.is_awaited else ""
    )

    consumer = f"Consumer {explanation.consumer}"
    owner = f"consumer {explanation.consumer}" if explanation.consumer else "its consumer"
    message_id = f"{explanation.segment_id}:{explanation.offset}"
    keys = _count(explanation.keys or 0, "key")
    limit = f"{explanation.limit or 0:,}"

    if explanation.bound == "keys":
        blocked_limit = f"{MAX_BLOCKED_KEYS:,} blocked keys"
    else:
        blocked_limit = f"{MAX_PENDING_MESSAGES:,} pending messages"

    if explanation.consumer:
        at_unacknowledged_limit = (
            f"{consumer} has reached the limit of {limit} unacknowledged entries, so it receives nothing new."
        )
    else:
        at_unacknowledged_limit = (
            f"Segment {explanation.segment_id} has reached the limit of {limit} unacknowledged"
            " deliveries, so new messages wait."
        )

    if lag.clears_in_seconds is None:
        rate_limit_fix = "The backlog is not shrinking, so raise or remove the limit."
    else:
        rate_limit_fix = f"Wait about {_duration(1000 * lag.clears_in_seconds)}, or raise the limit."

    return {
        "rate_limit": (
            f"It is at its rate limit of {_count(lag.rate_limit or 0, 'message')} per second.",
            f"{rate_limit_fix} More consumers would not help.",
        ),
        "no_consumers": (
            "",
            "Start a consumer. If nobody needs the messages, clear the backlog or delete the subscription.",
        ),
        "disconnected_consumer": (
            f"{consumer} has disconnected, and its keys wait for it.",
            "If it has stopped, restart it. Under the same name, it gets its keys back at once."
            " Any other consumer gets them after the session grace.",
        ),
        "blocked_limit": (
            f"It has reached the limit of {blocked_limit}, so healthy keys wait too.",
            "Find the reason in the list of blocked keys. Repair it and retry them, or skip their messages.",
        ),
        "unacknowledged_limit": (
            at_unacknowledged_limit,
            "Make the consumers acknowledge or reject every message, or prefetch fewer.",
        ),
        "held_limit": (
            f"{consumer} holds the limit of {limit} pending messages,"
            " so it gets no more of them, and its handovers wait.",
            f"Make it use smaller batches, and {acknowledge}. Restart it if it hangs.",
        ),
        "look_ahead_limit": (
            f"{consumer} holds keys that have moved. Their new owner has reached the"
            f" look-ahead limit of {limit} messages, so its other keys wait too.",
            f"Make {owner} {acknowledge}. Restart it if it hangs.",
        ),
        "failing_keys": (
            f"Many keys are failing ({explanation.keys or 0:,}).",
            "More consumers would not help. Read the blocked keys' errors, repair the cause, and retry them.",
        ),
        "failing_message": (
            f"Message {message_id} has failed {_count(explanation.attempts or 0, 'time')}.",
            "Read its error in the list of blocked keys. Repair the handler, or skip the message.",
        ),
        "held_keys": (
            f"{consumer} holds up {keys} until it acknowledges the messages that it has.",
            f"If it waits for more messages, make it {acknowledge}. Disconnect it if it hangs.",
        ),
        "stuck_message": (
            f"{consumer} has not acknowledged message {message_id}.{awaited}",
            f"Read the consumer's log. If it is filling a batch or just slow, {if_batching}."
            " Disconnect it if it hangs. Skip the message only if it keeps failing.",
        ),
        "hot_key": (
            f"One key has more messages than {owner} can handle.",
            "More consumers cannot share a key. Make its handler faster."
            " If its messages need no order, spread them over several keys.",
        ),
        "too_few_consumers": (
            f"It needs {_count(lag.suggested_consumers, 'consumer')} to catch up soon.",
            f"Add {_count(lag.suggested_consumers - lag.consumers, 'consumer')}.",
        ),
        "max_consumers": (
            f"It needs more consumers than its maximum of {lag.suggested_consumers:,}.",
            "Raise the setting maxConsumers, or make the handler faster.",
        ),
        "no_gain": (
            "More consumers were tried, and did not raise the rate.",
            "Find what they all wait for, such as one database, and make that faster.",
        ),
        "node_saturated": (
            "A node that serves the topic is saturated, so more consumers would not help.",
            "Receive and acknowledge in batches, or relieve the node. A superuser sees how in its problem.",
        ),
        "catching_up": (
            "It is catching up.",
            f"Wait about {_duration(1000 * (lag.clears_in_seconds or 0))}.",
        ),
        "slow_consumers": (
            "The backlog is not shrinking.",
            "Check that its consumers acknowledge their messages, and that no quota limits their rate.",
        ),
    }


def describe_overload(
    resource: Resource,
    obstacle: str,
    *,
    segment_id: int,
    metric: str,
    rate: float,
    limit: float,
    wait_ms: int,
    is_only_segment: bool,
    has_classic_clients: bool,
) -> Finding:
    verb, unit = LOAD_WORDS[metric]
    reason, fix = OBSTACLES[obstacle]

    # A topic is kept at one segment on purpose if it needs what a split would end.
    if is_only_segment and obstacle in {"DISABLED", "MAX_SEGMENTS"}:
        fix += " Keep one segment if the topic needs an order across keys, or has encrypted batches."
    if has_classic_clients and fix != HOT_KEY_FIX:
        fix += (
            " A split does not spread the topic's classic Pulsar clients, because one node serves them all."
        )

    return Finding(
        "overload",
        "warning",
        resource,
        f"Segment #{segment_id} is overloaded and cannot be split, because {reason}."
        f" It {verb} {rate:,.0f} {unit} per second, and the split threshold is {limit:,.0f}.",
        fix,
        {"cause": obstacle, "segmentId": segment_id, "metric": metric, "rate": rate, "threshold": limit},
        wait_ms=wait_ms,
    )


def describe_node_overload(
    resource: Resource, obstacle: str, *, segment_id: int, share: float, limit: float, wait_ms: int
) -> Finding:
    reason, fix = NODE_OBSTACLES[obstacle]
    return Finding(
        "overload",
        "warning",
        resource,
        f"Segment #{segment_id} uses {share:.0%} of a saturated node, and does not split because {reason}.",
        fix,
        {
            "cause": obstacle,
            "segmentId": segment_id,
            "metric": "nodeShare",
            "rate": share,
            "threshold": limit,
        },
        wait_ms=wait_ms,
    )


def describe_invalid_policy(resource: Resource, violation: str) -> Finding:
    summary = f"Autoscaling has stopped because the policy is invalid: {violation}."
    fix = "Correct the topic's policy, or the namespace's policy that it conflicts with."
    return Finding("autoscaling", "critical", resource, summary, fix, {"cause": "POLICY_INVALID"})


def describe_block(resource: Resource, *, transaction_id: str, messages: int, waiting_ms: int) -> Finding:
    waiting = f", with {_count(messages, 'message')} waiting behind it" if messages else ""
    return Finding(
        "transaction",
        "critical",
        resource,
        f"Transaction {transaction_id} has blocked consumers for {_duration(waiting_ms)}{waiting}.",
        "If its application has stopped, abort it, or wait until it times out."
        " Do not commit it for the application, whose work may be incomplete.",
        {"cause": "open", "transactionId": transaction_id, "msgWaiting": messages, "waitingMs": waiting_ms},
    )


def describe_idle(
    resource: Resource, *, idle_ms: int, last_write_at_ms: int | None, writers: Sequence[str], wait_ms: int
) -> Finding:
    """`writers` are the roles that wrote last, the latest first."""
    summary = f"The topic has received no message for at least {_duration(idle_ms)}."
    named = list(writers[:NAMED_WRITERS])

    if not writers:
        summary += " No role has written to it in that time."
    elif len(writers) == 1:
        summary += f" Its last writer was {writers[0]}."
    else:
        more = f" and {_count(len(writers) - len(named), 'other')}" if len(named) < len(writers) else ""
        summary += f" Its last writers were {_join(named)}{more}."

    fix = (
        "Check that its producers run, and read their logs. An expired token, a lost permission or a full"
        " quota also stops them. If such a gap is normal, raise idleThreshold."
    )
    details = {"cause": "no_messages", "writers": named, "lastWriteAtMs": last_write_at_ms}
    return Finding("idle", "warning", resource, summary, fix, details, wait_ms=wait_ms)


def describe_dead_letters(
    resource: Resource,
    messages: int,
    *,
    size_bytes: int,
    source: tuple[str, str] | None,
    active_peer: str | None,
) -> Finding:
    """`source` has the topic and subscription on which they failed. A standby has an `active_peer`."""
    summary = (
        f"The topic holds {_count(messages, 'dead letter')} that nobody has handled."
        f" About {describe_size(size_bytes)} stay occupied until someone does."
    )
    fix = (
        "Find out why they failed. Then redrive them to the subscription that failed, "
        "acknowledge them with a subscription, or discard them."
    )
    if source is None:
        fix += " If another subscription has replaced the one that failed, redrive them to the new one."
    if active_peer:
        fix = (
            f"Handle them on {active_peer}, where the consumers of their subscription run. Redrive here only"
            f" those that {active_peer} lacks, and only if the original topic is replicated to it."
        )

    details = {"cause": "unhandled", "messages": messages, "sizeBytes": size_bytes}
    if source:
        details["sourceTopic"], details["sourceSubscription"] = source
    return Finding("dead_letters", "warning", resource, summary, fix, details)


def describe_quota(
    resource: Resource, usage: QuotaUsage, action: QuotaAction = "reject", keeper: QuotaKeeper | None = None
) -> Finding:
    """The sentence gives no sizes, because a role with one topic also sees its tenant's problem.

    Only a topic has a `keeper`.
    """
    owner, limit, raise_limit = QUOTAS[usage.quota]
    is_rejecting = usage.is_reached and action == "reject"
    effect = "producers are rejected" if action == "reject" else "the oldest messages are dropped"

    severity: Severity
    if is_rejecting:
        severity = "critical"
        summary = f"{owner} has reached {limit}, so {effect}."
    else:
        severity = "warning"
        used_percent = 100 * usage.used_bytes // usage.limit_bytes
        summary = f"{owner} has used {used_percent}% of {limit}. At 100%, {effect}."

    if keeper is None:
        fix = f"{raise_limit}, or {MAKE_ROOM}"
        return Finding("quota", severity, resource, summary, fix, {"cause": usage.quota})

    reason, fix = _describe_quota_keeper(keeper)
    details = {"cause": usage.quota, **_identify_keeper(keeper)}
    return Finding("quota", severity, resource, f"{summary} {reason}", fix, details)


def _describe_quota_keeper(keeper: QuotaKeeper) -> tuple[str, str]:
    if keeper.subscription:
        fix = _advise_on_backlog(keeper.subscription, is_replicated=keeper.is_replicated)
        return f"{_name_reader(keeper.subscription)} has the largest backlog.", f"Raise the quota, or {fix}"

    return {
        "retention": (
            "The topic keeps its messages forever.",
            "Raise the quota. If no reader needs to replay acknowledged messages, set a retention period.",
        ),
        "unsubscribed": (
            "The topic has no subscription that acknowledges its messages.",
            "Raise the quota, or consume the messages with a subscription.",
        ),
        "dead_letters": (
            "The dead letters that nobody has handled are the largest backlog.",
            "Raise the quota, or redrive or discard the dead letters.",
        ),
        "acknowledged": (
            "Most messages are acknowledged, and the oldest of those are deleted first.",
            "To keep them for the whole retention period, raise the quota.",
        ),
    }[keeper.reason]


def _name_reader(subscription: str) -> str:
    peer = find_peer(subscription)
    return f"Replication to {peer}" if peer else f"Subscription {subscription}"


def _advise_on_backlog(subscription: str, *, is_replicated: bool) -> str:
    """Return the end of a sentence that says how to release a backlog."""
    if peer := find_peer(subscription):
        return f"let replication to {peer} catch up. Consumers cannot release its backlog."
    if is_replicated:
        return (
            "let the subscription's consumers catch up on the installation where they run."
            " Clearing its backlog would discard the messages on its peers too."
        )
    return "let the subscription's consumers catch up. If nobody needs its messages, clear its backlog."


def _identify_keeper(keeper: Keeper | QuotaKeeper) -> dict[str, str | None]:
    peer = find_peer(keeper.subscription or "")
    return {"keptBy": keeper.reason, "subscription": keeper.subscription, "peer": peer}


def describe_split_limit(scope: Resource, limit_name: str, percent: int) -> Finding:
    """The sentence names no topic, because a role with one topic also sees its tenant's problem."""
    owner = "namespace" if scope.namespace else "tenant"
    summary = (
        f"The {owner} has used {percent}% of its limit on {limit_name}, including sealed segments."
        " A split that would exceed the limit is refused."
    )
    fix = "Ask a superuser to raise the limit, or end the problems of the topics that retain sealed segments."
    severity: Severity = "critical" if percent >= SPLITS_AT_RISK_PERCENT else "warning"
    return Finding("quota", severity, scope, summary, fix, {"cause": limit_name}, limit_name)


def describe_sealed_segments(resource: Resource, count: int, keeper: Keeper) -> Finding:
    oldest = f"segment #{keeper.segment_id}, which keeps its descendants too"
    of_subscription = f" of subscription {keeper.subscription}" if keeper.subscription else ""
    subscription = keeper.subscription or ""

    reason, fix = {
        "retention": (
            "Most are within its retention period.",
            "shorten the retention if no reader needs to replay the older messages.",
        ),
        "subscription": (
            f"{_name_reader(subscription)} has not finished {oldest}.",
            _advise_on_backlog(subscription, is_replicated=keeper.is_replicated),
        ),
        "job": (
            f"A delayed or unfinished job{of_subscription} is in {oldest}.",
            "let the job finish. Send long delays to a topic of their own.",
        ),
        "dead_letters": (
            f"A dead letter that nobody has handled is in {oldest}.",
            "redrive or discard the dead letters.",
        ),
        "transaction": (
            f"An open transaction has written to {oldest}.",
            "abort the transaction if its application has stopped.",
        ),
        "sweep": ("The oldest wait to be pruned.", "check that the retention sweep runs."),
    }[keeper.reason]

    return Finding(
        "quota",
        "warning",
        resource,
        f"The topic retains {_count(count, 'sealed segment')}, and its namespace or tenant is running out of"
        f" room for splits. {reason}",
        f"Ask a superuser to raise the limit, or {fix}",
        {"cause": "sealed_segments", "segmentId": keeper.segment_id, **_identify_keeper(keeper)},
        "sealed_segments",
    )


def describe_dropping(resource: Resource, keeper: QuotaKeeper) -> Finding:
    summary = "A backlog fills the topic's quota, so new messages cause unacknowledged ones to be dropped."
    reason, fix = _describe_quota_keeper(keeper)
    details = {"cause": "dropping", **_identify_keeper(keeper)}
    return Finding("quota", "critical", resource, f"{summary} {reason}", fix, details)


class LinkFacts(NamedTuple):
    """A replication link as last measured. `missed` is None if it has no gap."""

    peer: str
    state: LinkState
    lag_ms: int
    quota_ratio: float
    missed: int | None
    is_peer_too_old: bool = False
    backlog_bytes: int = 0


def describe_link(
    resource: Resource, link: LinkFacts, thresholds: Thresholds, *, is_blocked: bool
) -> Finding | None:
    """Describe the worst of a link's faults, if any. `is_blocked` says that a transaction holds it up."""
    peer = link.peer
    is_lagging = reaches(link.lag_ms / 1000, thresholds.replication_lag_seconds) and link.lag_ms > 0
    behind = f"Replication to {peer} is {_duration(link.lag_ms)} behind"
    severity: Severity = "critical"

    if link.state is LinkState.STOPPED and link.is_peer_too_old:
        cause = "stopped"
        version = OLDEST_COMPATIBLE_VERSION
        summary = f"Replication to {peer} has stopped, because it runs a version before {version}."
        fix = f"Upgrade {peer}, and the link continues by itself. It keeps its backlog."
    elif link.state is LinkState.STOPPED:
        cause = "stopped"
        summary = f"Replication to {peer} has stopped, because the peer rejected a request."
        fix = "Correct what the link's reason names, and resume it. A skipped message never reaches the peer."
    elif link.missed is not None:
        size = f" of up to {_count(link.missed, 'message')}" if link.missed else ""
        cause = "gap"
        summary = f"Replication to {peer} has a gap{size}."
        fix = (
            "Read the gap's cause. Let the consumers finish its messages on the side that has them, and then"
            " acknowledge the gap. Publishing them again would repeat them for every subscription."
        )
    elif link.quota_ratio >= LINK_QUOTA_WARNING_RATIO:
        cause = "quota"
        summary = f"The backlog for {peer} is close to its quota. Beyond that, messages are not replicated."
        fix = "Raise the backlog quota of the replication rule. " + LINK_FIXES[link.state]
    elif link.backlog_bytes >= LARGE_LINK_BACKLOG_GIB * 2**30:
        cause = "backlog"
        summary = f"The backlog for {peer} exceeds {LARGE_LINK_BACKLOG_GIB} GiB, and can fill the disk."
        fix = f"{LINK_FIXES[link.state]} If {peer} is gone for good, remove the replication rule."
    elif link.state is LinkState.PAUSED:
        # An operator who pauses a link expects its lag, but can forget the pause.
        if not is_lagging or link.lag_ms < FORGOTTEN_PAUSE_MS:
            return None
        severity = "warning"
        cause = "paused"
        summary = f"{behind}, because it is paused."
        fix = LINK_FIXES[link.state]
    elif not is_lagging:
        return None
    elif link.state is LinkState.REPLICATING and is_blocked:
        severity = "warning"
        cause = "transaction"
        summary = f"{behind}, because messages wait behind an open transaction."
        fix = "End the transaction, or wait until it times out."
    else:
        severity = "warning"
        cause = "lag"
        summary = f"{behind}."
        fix = LINK_FIXES[link.state]

    return Finding("replication", severity, resource, summary, fix, {"cause": cause, "peer": peer}, peer)


def describe_differences(resource: Resource, source: str, differences: Sequence[Difference]) -> Finding:
    sentences = " ".join(difference.describe(source) for difference in differences)
    summary = f"After a failover from {source}, the topic would behave differently. {sentences}"
    details = {"cause": "settings", "peer": source}
    return Finding("replication", "warning", resource, summary, SETTINGS_FIX, details, f"{source} (settings)")


def describe_loss(resource: Resource, ranges: Sequence[LostRange], *, peers: Sequence[str]) -> Finding:
    """`peers` are those that the topic is replicated to."""
    named = ", ".join(map(str, ranges[:NAMED_RANGES]))
    unnamed_count = len(ranges) - NAMED_RANGES
    more = f" and {_count(unnamed_count, 'other range')}" if unnamed_count > 0 else ""
    summary = f"A client saw messages that a database failover or restore has lost: at least {named}{more}."

    fix = (
        "Restart the clients that stopped, send the lost messages again if they are still needed, and then"
        " acknowledge the loss. A subscription that had already processed them gets them again."
    )
    if peers:
        fix += f" They may still be on {', '.join(peers)}, which would then store them twice."

    details = {
        "cause": "rolled_back",
        "ranges": [lost_range.to_json() for lost_range in ranges[:MAX_LOST_RANGES]],
    }
    return Finding("loss", "critical", resource, summary, fix, details)


def _join(names: Sequence[str]) -> str:
    return ", ".join(names)


def _count(number: int, noun: str) -> str:
    if not number:
        return f"no {noun}s"
    return f"{number:,} {noun}{'' if number == 1 else 's'}"


def _duration(duration_ms: int) -> str:
    for unit, unit_ms in (("day", 86_400_000), ("hour", 3_600_000), ("minute", 60_000)):
        if duration_ms >= 2 * unit_ms:
            return _count(duration_ms // unit_ms, unit)
    return _count(max(1, duration_ms // 1000), "second")
