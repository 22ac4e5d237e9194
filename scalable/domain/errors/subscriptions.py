"""Errors of subscriptions and their consumers."""

from scalable.domain.errors.base import Conflict, NotFound, ScalableError, TemporaryFailure

ANOTHER_SUBSCRIPTION_HINT = "Another subscription would get its own copy of each message."


class CursorInUse(Conflict):
    code = "cursor_in_use"
    message_template = "Subscription {subscription} still uses its cursor on segment {segment_id}."
    hint_template = "Delete the subscription instead. Only unused cursors can be deleted individually."
    subscription: str
    segment_id: int


class SubscriptionInUse(Conflict):
    code = "subscription_in_use"
    message_template = "Subscription {subscription} is in use by {clients}."
    hint_template = "Close these consumers, or pass force=true (--force) to disconnect them."
    subscription: str
    clients: str


class SubscriptionNotPausable(Conflict):
    code = "subscription_not_pausable"
    message_template = "Subscription {subscription} cannot be paused, because {problem}."
    hint_template = "{remedy}"
    subscription: str
    problem: str
    remedy: str


class SubscriptionPaused(Conflict):
    """Only a Spark, Flink or Beam job gets this error. Consumers just receive nothing."""

    code = "subscription_paused"
    message_template = "Subscription {subscription} is paused, so a job cannot use it."
    hint_template = "Resume the subscription, and start the job again."
    subscription: str


class UndoUnavailable(Conflict):
    code = "undo_unavailable"
    message_template = "Cannot undo a move of the subscription {subscription}: {problem}."
    hint_template = (
        "Only the last reset, clearing or skip can be undone, and only once. Seek to a time instead."
    )
    subscription: str
    problem: str


class PauseUnconfirmed(Conflict):
    code = "pause_unconfirmed"
    message_template = "Subscription {subscription} is paused, but a node may still be delivering messages."
    hint_template = "Check the cluster's health, and repeat the request until it succeeds."
    subscription: str


class ConsumerBusy(Conflict):
    code = "consumer_busy"
    message_template = "Subscription {subscription} already has an exclusive consumer."
    hint_template = "Close it, or use a Failover, Key_Shared or Shared subscription."
    subscription: str


class ConsumersIncompatible(ConsumerBusy):
    code = "consumers_incompatible"
    message_template = (
        "SDK, V5 and classic Key_Shared consumers cannot share subscription {subscription} with each other."
    )
    hint_template = f"Close all consumers of the other kind first. {ANOTHER_SUBSCRIPTION_HINT}"


class ConsumerClosed(Conflict):
    code = "consumer_closed"
    message_template = "Consumer {consumer_id} is not open on this connection."
    hint_template = "The client subscribes again. Unacknowledged messages are then delivered again."
    consumer_id: int


class SessionSuperseded(Conflict):
    """A consumer stops instead of reconnecting."""

    code = "session_superseded"
    close_code = 4423
    message_template = "This session was replaced by a newer session of consumer {consumer}."
    hint_template = "Use a unique name for each running consumer."
    consumer: str


class AcknowledgementAwaited(Conflict):
    code = "acknowledgement_awaited"
    message_template = (
        "Later messages of {topic} wait until consumer {consumer} of subscription {subscription} "
        "acknowledges what it has received from segment {segment_id}."
    )
    hint_template = "Acknowledge also when receive times out."
    topic: str
    subscription: str
    consumer: str
    segment_id: int


class AssignmentIgnored(Conflict):
    code = "assignment_ignored"
    message_template = (
        "Consumer {consumer} was removed from subscription {subscription} of {topic}, "
        "because it did not follow its assignment."
    )
    hint_template = "Close the consumer and create a new one. Acknowledge also when receive times out."
    topic: str
    subscription: str
    consumer: str


class ConsumerStalled(Conflict):
    """A consumer discards its buffered messages, and registers again when the application resumes."""

    code = "consumer_stalled"
    message_template = (
        "Consumer {consumer} was removed from its subscription because it stopped processing messages."
    )
    hint_template = "Call receive to rejoin. If handlers need more time, raise max_poll_interval_seconds."
    consumer: str


class ConsumerDisconnected(ConsumerStalled):
    code = "consumer_disconnected"
    close_code = 4503
    message_template = "An operator has disconnected consumer {consumer}."
    hint_template = "It joins again when the application next asks for a message."


class ConsumerNotFound(NotFound):
    code = "consumer_not_found"
    message_template = "Subscription {subscription} has no such session of consumer {consumer}."
    hint_template = "It may have left, or have joined again. List the subscription's consumers."
    subscription: str
    consumer: str


class PositionNotCopyable(Conflict):
    code = "position_not_copyable"
    message_template = "The position of subscription {subscription} cannot be copied, because {problem}."
    hint_template = "{remedy}"
    subscription: str
    problem: str
    remedy: str


class DeadLetterFailed(Conflict):
    code = "dead_letter_failed"
    message_template = "Cannot store dead letters in {topic}. {problem}"
    hint_template = (
        "Make sure that the topic exists and has space, and grant the worker's role produce on it. "
        "Until then, the messages stay in their subscription."
    )
    topic: str
    problem: str


class DeadLetterTopicUnknown(Conflict):
    code = "dead_letter_topic_unknown"
    message_template = "The dead-letter topic of subscription {subscription} is not known."
    hint_template = "Name the topic that its workers use, or name {default_topic} to create that one."
    subscription: str
    default_topic: str


class LastAttemptShared(Conflict):
    """Only the SDK raises this error."""

    code = "last_attempt_shared"
    message_template = (
        "Transaction {transaction_id} failed with several messages, one of which had to run alone."
    )
    hint_template = (
        "Use one transaction for each result of receive_batch, and do not wait for more messages. "
        "The attempt was not counted, so the messages stay in their subscription."
    )
    transaction_id: str


class PermitsExceeded(ScalableError):
    code = "permits_exceeded"
    http_status = 429
    message_template = "The client exceeded its limit of {limit} permits."
    hint_template = "Wait for a permit before sending. Each response returns one permit."
    limit: int


class ReaderTooSlow(TemporaryFailure):
    code = "reader_too_slow"
    close_code = 4408
    message_template = "The client fell more than {limit} frames behind."
    hint_template = "Reconnect to receive a fresh snapshot."
    limit: int


class SubscriptionNotFound(NotFound):
    """A client that was already connected stops, and must not recreate the subscription automatically."""

    code = "subscription_not_found"
    message_template = "Subscription {subscription} does not exist on this topic."
    hint_template = "Check the name, or create it. A new subscription does not continue a deleted one."
    subscription: str


class SubscriptionTypeMismatch(Conflict):
    code = "subscription_type_mismatch"
    message_template = "Subscription {subscription} has type {current_type}, not {requested_type}."
    hint_template = (
        f"Use a matching consumer. {ANOTHER_SUBSCRIPTION_HINT} "
        "Only a classic Pulsar consumer changes the type, and only if the subscription has no consumers."
    )
    subscription: str
    current_type: str
    requested_type: str


class TypeChangeBlocked(Conflict):
    code = "type_change_blocked"
    message_template = "Subscription {subscription} cannot change its type, because {problem}."
    hint_template = "{remedy}"
    subscription: str
    problem: str
    remedy: str


class SubscriptionNotExclusive(Conflict):
    code = "subscription_not_exclusive"
    message_template = "Subscription {subscription} shares its segments, but the consumer needs whole ones."
    hint_template = f"Make the subscription exclusive. {ANOTHER_SUBSCRIPTION_HINT}"
    subscription: str


class KeyRangesApart(Conflict):
    code = "key_ranges_apart"
    message_template = (
        "The key ranges of subscription {subscription} in segment {segment_id} cannot be joined yet."
    )
    hint_template = "Let stream or Key_Shared consumers catch up and end their transactions."
    subscription: str
    segment_id: int


class SegmentNotOwned(Conflict):
    """A consumer stops reading the segment and waits for an assignment."""

    code = "segment_not_owned"
    message_template = "Consumer {consumer} does not own segment {segment_id}."
    hint_template = "Read only the segments in the latest assignment."
    consumer: str
    segment_id: int


class GenerationSuperseded(Conflict):
    """A consumer stops reading the segment and waits for an assignment."""

    code = "generation_superseded"
    message_template = (
        "Ownership generation {generation} of segment {segment_id} was superseded by {current_generation}."
    )
    hint_template = "The segment was reassigned and nothing was acknowledged. Follow the latest assignment."
    segment_id: int
    generation: int
    current_generation: int


class CheckpointSuperseded(Conflict):
    code = "checkpoint_superseded"
    message_template = "The checkpoint was taken before the group's last restore (generation {restored})."
    hint_template = "Nothing was committed. Take a new checkpoint and commit it."
    restored: int
    checkpoint_restored: int


class CheckpointGroupRunning(Conflict):
    code = "checkpoint_group_running"
    message_template = (
        "The consumer cannot start at its checkpoint, because {consumer} of group {group} is reading from "
        "another position."
    )
    hint_template = (
        "Stop the group's other members first. To join them where they are, pass no checkpoint. To move them "
        "all, join and call restore."
    )
    group: str
    consumer: str


class CheckpointDataLoss(Conflict):
    """A checkpoint consumer raises this, and receives nothing more."""

    code = "checkpoint_data_loss"
    message_template = "Messages in segment {segment_id} of {topic} were deleted before {group} read them."
    hint_template = "To continue without them, pass fail_on_data_loss=False, or --no-fail-on-data-loss."
    topic: str
    group: str
    segment_id: int


class CursorReset(Conflict):
    """A consumer discards the deliveries from the rejected incarnation."""

    code = "cursor_reset"
    message_template = (
        "The cursor of {subscription} on segment {segment_id} was reset or recreated (its incarnation is "
        "{current}, not {incarnation})."
    )
    hint_template = "Nothing was acknowledged. Resume from the cursor's current position."
    segment_id: int
    subscription: str
    incarnation: int
    current: int
