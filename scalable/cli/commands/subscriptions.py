"""The `subscriptions` commands."""

import base64
import time
from functools import partial
from typing import IO, Any, cast

import click

from scalable.cli.changes import (
    check_harm,
    confirm_or_refuse,
    disruption_option,
    review,
    setting_change,
    warn_and_confirm,
)
from scalable.cli.commands import queue_jobs
from scalable.cli.commands.messages import edit_options, read_edited
from scalable.cli.invocation import Invocation, with_admin
from scalable.cli.output import format_hashes, format_timestamp
from scalable.cli.params import (
    DURATION,
    MESSAGE_ID,
    START,
    TEXT_FILE,
    TIMESTAMP,
    TOPIC,
    preview_option,
    read_text,
    subscription_option,
    topic_argument,
    yes_option,
)
from scalable.cli.pauses import describe_end, replace_pause_option, review_pause, review_resume, show_preview
from scalable.client import Admin
from scalable.domain.configuration.settings import NEW_SUBSCRIPTION, REPLICATED, ROLES
from scalable.domain.errors import ChangeHarmful, ConsumerNotFound, OwnedByPulsar, SubscriptionNotFound
from scalable.domain.load import abbreviate_key
from scalable.domain.names import TopicName, is_attached
from scalable.domain.subscriptions.checkpoint import checkpoint_from_text
from scalable.domain.subscriptions.dead_letters import default_topic
from scalable.wire import rest

KINDS = click.Choice(["STREAM", "QUEUE", "CHECKPOINT"], case_sensitive=False)
RANGE_COLUMNS = (
    "segmentId",
    "hashes",
    "owner",
    "nextOwner",
    "msgBacklog",
    "msgPending",
    "position",
    "lagMs",
    "retainedBytes",
    "waitsFor",
)
KEY_COLUMNS = (
    "keyId",
    "key",
    "state",
    "holder",
    "message",
    "msgPending",
    "attempts",
    "nextRetry",
    "lastError",
)
MOVE_NAMES = {"seek": "reset", "clear_backlog": "clearing", "skip": "skip"}

accept_move_option = click.option(
    "--yes",
    "--allow-disruption",
    "yes",
    is_flag=True,
    help="Accept that messages are deleted, or are skipped on the peers too.",
)


@click.group(commands=queue_jobs.COMMANDS)
def subscriptions() -> None:
    """Manage subscriptions and their positions."""


@subscriptions.command("list")
@topic_argument
@with_admin
def list_subscriptions(invocation: Invocation, admin: Admin, topic: TopicName) -> None:
    """List a topic's subscriptions."""
    rows = admin.list_subscriptions(topic)
    invocation.output.rows(
        rows, ("name", "type", "exclusive", "holdsPruning", "replicated", "roles"), empty="No subscriptions."
    )

    for row in rows:
        if paused := row.get("pause"):
            invocation.output.note(describe_pause(row["name"], paused))
        if rate_limit := row.get("rateLimit"):
            invocation.output.note(f"{row['name']} is limited to {rate_limit:,} msg/s.")


def describe_pause(subscription: str, paused: rest.Pause) -> str:
    end = describe_end(paused["untilMs"])
    return f"{subscription} was paused by {paused['by']} at {format_timestamp(paused['sinceMs'])}, {end}."


@subscriptions.command()
@topic_argument
@subscription_option
@with_admin
def get(invocation: Invocation, admin: Admin, topic: TopicName, subscription: str) -> None:
    """Show a subscription's backlog and consumers."""
    details = admin.get_subscription(topic, subscription)
    invocation.output.document(details)
    invocation.output.note_flags(details)


@subscriptions.command()
@topic_argument
@subscription_option
@with_admin
def ranges(invocation: Invocation, admin: Admin, topic: TopicName, subscription: str) -> None:
    """Show who reads which keys, and how far behind."""
    details = admin.get_subscription(topic, subscription)
    if invocation.output.as_json:
        invocation.output.document(details["keyRanges"])
        return

    rows = [
        {**key_range, "hashes": format_hashes(key_range["hashes"])}
        for key_range in details["keyRanges"]
        if key_range["msgBacklog"] or not key_range["drained"]
    ]
    if not details.get("offsetsKnown", True):
        rows = [{**row, "position": None} for row in rows]

    invocation.output.rows(rows, RANGE_COLUMNS, empty="No key ranges.")
    invocation.output.note_flags(details)
    if details["keyRangeLimitReached"]:
        invocation.output.note("The subscription has reached its limit of key ranges.")


@subscriptions.command("blocked-keys")
@topic_argument
@subscription_option
@click.option("--limit", type=click.IntRange(1, 100), default=20, show_default=True, help="Number of keys.")
@click.option("--offset", type=click.IntRange(0), default=0, help="Number of keys to leave out.")
@with_admin
def blocked_keys(
    invocation: Invocation, admin: Admin, topic: TopicName, subscription: str, limit: int, offset: int
) -> None:
    """List the keys that wait for a retry or a consumer."""
    page = admin.list_blocked_keys(topic, subscription, limit=limit, offset=offset)
    if invocation.output.as_json:
        invocation.output.document(page)
        return

    rows = [_blocked_key_row(blocked) for blocked in page["keys"]]
    invocation.output.rows(rows, KEY_COLUMNS, empty="No blocked keys.")
    if page["nextOffset"] is not None:
        invocation.output.note(f"There are {page['total']:,}. For more, pass --offset {page['nextOffset']}.")


def _blocked_key_row(blocked: rest.BlockedKey) -> dict[str, Any]:
    key = blocked["key"]
    message = blocked["message"]
    at_least = "" if blocked["backlogExact"] else "+"

    return {
        **blocked,
        "key": repr(abbreviate_key(key)) if key else key,
        "nextRetry": format_timestamp(blocked["nextRetryAtMs"]),
        "message": f"{message['segmentId']}:{message['offset']}" if message else None,
        "msgPending": f"{blocked['msgPending']:,}{at_least}",
    }


@subscriptions.command("retry-keys")
@topic_argument
@subscription_option
@click.option("--key-id", help="Retry only this key, as listed by blocked-keys.")
@with_admin
def retry_keys(
    invocation: Invocation, admin: Admin, topic: TopicName, subscription: str, key_id: str | None
) -> None:
    """Retry failed keys now."""
    count = admin.retry_blocked_keys(topic, subscription, key_id=key_id)["retried"]
    invocation.output.done(f"Retrying {count:,} {'key' if count == 1 else 'keys'}", retried=count)


@subscriptions.command("release-key")
@topic_argument
@subscription_option
@click.option("--key-id", required=True, help="The key, as listed by blocked-keys.")
@with_admin
def release_key(
    invocation: Invocation, admin: Admin, topic: TopicName, subscription: str, key_id: str
) -> None:
    """Free a key whose held messages were dropped.

    If its consumer still handles them, it may finish after the key's later messages.
    """
    admin.release_blocked_key(topic, subscription, key_id)
    invocation.output.done(f"Released key {key_id}", keyId=key_id)


@subscriptions.command()
@topic_argument
@subscription_option
@click.option("--type", "kind", type=KINDS, help="Subscription type. Default: STREAM.")
@click.option("--from", "start", type=START, default="earliest", show_default=True, help="Initial position.")
@click.option(
    "--position-of",
    metavar="SUBSCRIPTION",
    help="Start where this subscription is instead, by default with its type and roles.",
)
@click.option("--exclusive", is_flag=True, help="Give each segment to one consumer (STREAM only).")
@click.option(
    "--holds-pruning/--no-holds-pruning",
    default=True,
    help="Keep messages until this subscription has read them (the default).",
)
@click.option("--replicated", is_flag=True, help="Share acknowledgements with the topic's peers.")
@click.option(
    "--role",
    "roles",
    multiple=True,
    help="Role that may use it. Repeatable. Administrators always may. Default: yours.",
)
@disruption_option
@with_admin
def create(
    invocation: Invocation,
    admin: Admin,
    topic: TopicName,
    subscription: str,
    kind: Any,
    start: Any,
    position_of: str | None,
    exclusive: bool,
    holds_pruning: bool,
    replicated: bool,
    roles: tuple[str, ...],
    allow_disruption: bool,
) -> None:
    """Create a subscription if it does not exist."""
    if position_of is not None and any(
        row["name"] == subscription for row in admin.list_subscriptions(topic)
    ):
        invocation.output.warn(
            f"{subscription} exists, and keeps its position. To move it, run `subscriptions seek`."
        )

    # Its backlog can exceed a quota at once. A list of changes can only start it at the earliest message.
    if holds_pruning and start != "latest" and not allow_disruption:
        change = setting_change(topic, NEW_SUBSCRIPTION, {"type": kind or "STREAM", "roles": list(roles)})
        change["subscription"] = subscription
        warnings = check_harm(admin, [change])
        if warnings and (start != "earliest" or position_of):
            warnings.append("This assumes the worst case, a start at the earliest message.")
        warn_and_confirm(warnings, "Create the subscription?")

    admin.create_subscription(
        topic,
        subscription,
        kind=kind,
        initial_position=start,
        exclusive=exclusive,
        holds_pruning=holds_pruning,
        replicated=replicated,
        roles=roles,
        position_of=position_of,
    )
    invocation.output.done(
        f"Subscription {subscription} is ready", topic=str(topic), subscription=subscription
    )


@subscriptions.command()
@topic_argument
@subscription_option
@click.option("--for", "duration_seconds", type=DURATION, help="Resume after this long, such as 30min.")
@click.option("--until", "until_ms", type=TIMESTAMP, help="Resume at this ISO 8601 time.")
@replace_pause_option
@preview_option
@with_admin
def pause(
    invocation: Invocation,
    admin: Admin,
    topic: TopicName,
    subscription: str,
    duration_seconds: float | None,
    until_ms: int | None,
    replace: bool,
    preview: bool,
) -> None:
    """Stop the delivery to a subscription's consumers.

    They stay connected, and finish the messages that they have started. A warning says how many more
    Pulsar's clients may hold. An existing pause stays if it lasts at least as long.
    """
    if duration_seconds is not None:
        if until_ms is not None:
            raise click.UsageError("Pass either --for or --until.")
        until_ms = round((time.time() + duration_seconds) * 1000)

    send = partial(admin.pause_subscription, topic, subscription, until_ms=until_ms, keep_longer=not replace)
    predicted = send(preview=True)
    assert predicted is not None
    if preview:
        show_preview(invocation.output, predicted)
        return

    warnings = review_pause(predicted["warnings"])
    send()

    # A longer pause may have stayed, even one that began after the preview.
    stored = admin.get_subscription(topic, subscription).get("pause")
    end_ms = stored["untilMs"] if stored else until_ms
    invocation.output.done(
        f"Paused {subscription} {describe_end(end_ms)}",
        topic=str(topic),
        subscription=subscription,
        untilMs=end_ms,
    )
    for warning in warnings:
        invocation.output.warn(warning)


@subscriptions.command()
@topic_argument
@subscription_option
@preview_option
@with_admin
def resume(invocation: Invocation, admin: Admin, topic: TopicName, subscription: str, preview: bool) -> None:
    """Resume the delivery to a paused subscription. A warning names the pauses of other people."""
    send = partial(admin.resume_subscription, topic, subscription)
    review_resume(invocation.output, send, preview=preview)

    send()
    invocation.output.done(f"Resumed {subscription}", topic=str(topic), subscription=subscription)


@subscriptions.command()
@topic_argument
@subscription_option
@click.option("--consumer", required=True, help="Consumer name.")
@click.option(
    "--registered-at-ms",
    type=click.IntRange(0),
    help="End only the session with this registeredAtMs, so that the command can be repeated.",
)
@click.option("--client-id", help="Choose among a queue's consumers with the same name.")
@preview_option
@yes_option
@with_admin
def disconnect(
    invocation: Invocation,
    admin: Admin,
    topic: TopicName,
    subscription: str,
    consumer: str,
    registered_at_ms: int | None,
    client_id: str | None,
    preview: bool,
    yes: bool,
) -> None:
    """Give a consumer's keys and messages to the others.

    Its application may still finish its message, but cannot acknowledge it. It then reconnects.
    """
    if registered_at_ms is None:
        consumers = admin.get_subscription(topic, subscription)["consumers"]
        rows = [
            row
            for row in consumers
            if row["consumerName"] == consumer and client_id in {None, row.get("clientId")}
        ]
        if not rows:
            raise ConsumerNotFound(subscription=subscription, consumer=consumer)
        if len(rows) > 1:
            choices = "\n".join(map(_describe_namesake, rows))
            raise click.UsageError(f"{len(rows)} consumers are named {consumer}. Choose one:\n{choices}")
        registered_at_ms, client_id = rows[0]["registeredAtMs"], rows[0].get("clientId")

    send = partial(
        admin.disconnect_consumer,
        topic,
        subscription,
        consumer,
        registered_at_ms=registered_at_ms,
        client_id=client_id,
    )
    effect = cast("rest.DisconnectPreview", send(preview=True))
    if preview:
        invocation.output.document(effect)
        return

    for warning in effect["warnings"]:
        invocation.output.warn(warning)
    if not yes:
        question = f"Disconnect {consumer}? It may still finish its message, and will reconnect."
        click.confirm(question, abort=True, err=True)

    send()
    invocation.output.done(
        f"Disconnected {consumer}", topic=str(topic), subscription=subscription, consumer=consumer
    )


def _describe_namesake(row: rest.ConsumerStats) -> str:
    client_id, joined_at_ms = row.get("clientId"), row["registeredAtMs"]
    option = f"--client-id {client_id}" if client_id else f"--registered-at-ms {joined_at_ms}"
    return f"  {option}  ({row['address'] or 'unknown host'}, since {format_timestamp(joined_at_ms)})"


@subscriptions.command("set-exclusive")
@topic_argument
@subscription_option
@click.argument("exclusive", type=bool, metavar="{true|false}")
@with_admin
def set_exclusive(
    invocation: Invocation, admin: Admin, topic: TopicName, subscription: str, exclusive: bool
) -> None:
    """Choose between whole segments and sharing by key.

    An exclusive subscription gives each segment to one consumer, and further consumers stand by.
    """
    admin.set_subscription_exclusive(topic, subscription, exclusive=exclusive)
    message = f"The consumers of {subscription} {'get whole segments' if exclusive else 'share segments'}"
    invocation.output.done(message, topic=str(topic), subscription=subscription, exclusive=exclusive)


@subscriptions.command("set-roles")
@topic_argument
@subscription_option
@click.argument("roles", nargs=-1, required=True)
@preview_option
@disruption_option
@with_admin
def set_roles(
    invocation: Invocation,
    admin: Admin,
    topic: TopicName,
    subscription: str,
    roles: tuple[str, ...],
    preview: bool,
    allow_disruption: bool,
) -> None:
    """Replace the roles that may use a subscription.

    They also need the consume permission. '*' stands for every role that has it.
    """
    change = setting_change(topic, ROLES, list(roles))
    change["subscription"] = subscription
    review(admin, [change], preview=preview, allow_disruption=allow_disruption)
    admin.set_subscription_roles(topic, subscription, roles)
    message = f"Gave {subscription} to {', '.join(roles)}"
    invocation.output.done(message, topic=str(topic), subscription=subscription, roles=list(roles))


@subscriptions.command()
@topic_argument
@subscription_option
@click.option("-f", "--force", is_flag=True, help="Delete it even if it has consumers, and disconnect them.")
@yes_option
@with_admin
def delete(
    invocation: Invocation, admin: Admin, topic: TopicName, subscription: str, force: bool, yes: bool
) -> None:
    """Delete a subscription."""
    if not yes:
        click.confirm(f"Delete {subscription} of {topic}?", abort=True, err=True)
    admin.delete_subscription(topic, subscription, force=force)
    invocation.output.done(f"Deleted {subscription}", topic=str(topic), subscription=subscription)


@subscriptions.command()
@topic_argument
@subscription_option
@with_admin
def assignments(invocation: Invocation, admin: Admin, topic: TopicName, subscription: str) -> None:
    """Show the key ranges assigned to each consumer."""
    invocation.output.document(admin.get_assignments(topic, subscription))


@subscriptions.command()
@topic_argument
@subscription_option
@click.option(
    "-n", "--count", type=click.IntRange(1, 100), default=10, show_default=True, help="Number of messages."
)
@with_admin
def peek(invocation: Invocation, admin: Admin, topic: TopicName, subscription: str, count: int) -> None:
    """Show the next messages without consuming them."""
    rows = [
        {**message, "value": _decode_value(message)}
        for message in admin.peek(topic, subscription, count=count)
    ]

    is_from_pulsar = is_attached(topic.tenant)
    position = "pulsarId" if is_from_pulsar else "offset"
    invocation.output.rows(rows, ("segmentId", position, "key", "value"), empty="No messages.")
    if is_from_pulsar and rows:
        invocation.output.note("Pulsar reports only the backlog's age, so some of these may be acknowledged.")


def _decode_value(message: rest.PeekedMessage) -> str | None:
    """Decode the value as UTF-8, falling back to its base64 form."""
    value = message["value"]
    if not value:
        return value

    try:
        return base64.b64decode(value).decode()
    except ValueError:
        return value


@subscriptions.command()
@topic_argument
@subscription_option
@click.option("-n", "--count", type=click.IntRange(1), help="Number of messages.")
@click.option("-m", "--message", type=MESSAGE_ID, help="Skip only this message, such as a stuck one.")
@preview_option
@accept_move_option
@with_admin
def skip(
    invocation: Invocation,
    admin: Admin,
    topic: TopicName,
    subscription: str,
    count: int | None,
    message: rest.MessageId | None,
    preview: bool,
    yes: bool,
) -> None:
    """Skip the oldest messages, or one chosen message.

    A replicated subscription also skips them on its peers, so the command asks first.
    """
    if (count is None) == (message is None):
        raise click.UsageError("Pass either --count or --message.")

    peers = _read_peers(admin, topic, subscription)
    effect = admin.skip(topic, subscription, count or 1, message=message, preview=True)
    _confirm_move(invocation, effect, peers, ask=not (yes or preview))

    prediction = effect if preview else admin.skip(topic, subscription, count or 1, message=message)
    confirmation = "Skipped the message" if message else f"Skipped up to {count} messages"
    _show_result(invocation, confirmation, prediction)


@subscriptions.command()
@topic_argument
@subscription_option
@click.option(
    "-t", "--time", "timestamp_ms", type=TIMESTAMP, help="Publish time: ISO 8601 or an age such as 1h."
)
@click.option("--checkpoint", type=START, help="Serialized checkpoint.")
@click.option("--position-of", metavar="SUBSCRIPTION", help="The subscription whose position to copy.")
@preview_option
@accept_move_option
@with_admin
def seek(
    invocation: Invocation,
    admin: Admin,
    topic: TopicName,
    subscription: str,
    timestamp_ms: int | None,
    checkpoint: Any,
    position_of: str | None,
    preview: bool,
    yes: bool,
) -> None:
    """Reset a subscription to a time, a checkpoint or another one's position.

    In a local topic, the reset is atomic across all segments. A replicated subscription that moves forward
    also skips the messages on its peers, so the command asks first.
    """
    if [timestamp_ms, checkpoint, position_of].count(None) != 2:
        raise click.UsageError("Pass either --time or --checkpoint, or --position-of.")
    start = checkpoint if timestamp_ms is None else timestamp_ms
    if isinstance(start, str):
        raise click.UsageError("--checkpoint must be a serialized checkpoint.")

    reset = partial(admin.seek, topic, subscription, start)
    if position_of is not None:
        reset = partial(admin.copy_position, topic, subscription, source=position_of)

    peers = _read_peers(admin, topic, subscription)
    effect = reset(preview=True)
    is_forward = effect and any(move["toPosition"] > move["fromPosition"] for move in effect["segments"])
    _confirm_move(invocation, effect, peers if is_forward or position_of else "", ask=not (yes or preview))

    prediction = effect if preview else reset()
    _show_result(invocation, f"Reset the position of {subscription}", prediction)


@subscriptions.command("clear-backlog")
@topic_argument
@subscription_option
@preview_option
@accept_move_option
@with_admin
def clear_backlog(
    invocation: Invocation, admin: Admin, topic: TopicName, subscription: str, preview: bool, yes: bool
) -> None:
    """Skip all messages in the backlog.

    A replicated subscription also skips them on its peers, so the command asks first.
    """
    peers = _read_peers(admin, topic, subscription)
    effect = admin.clear_backlog(topic, subscription, preview=True)
    _confirm_move(invocation, effect, peers, ask=not (yes or preview))

    prediction = effect if preview else admin.clear_backlog(topic, subscription)
    _show_result(invocation, f"Cleared the backlog of {subscription}", prediction)


@subscriptions.command()
@topic_argument
@subscription_option
@preview_option
@click.option(
    "--allow-disruption", is_flag=True, help="Do not ask if messages would be repeated, skipped or deleted."
)
@with_admin
def undo(
    invocation: Invocation,
    admin: Admin,
    topic: TopicName,
    subscription: str,
    preview: bool,
    allow_disruption: bool,
) -> None:
    """Undo the last reset, clearing or skip.

    Messages that retention has deleted since then stay lost.
    """
    effect = cast("rest.UndoPreview", admin.undo_seek(topic, subscription, preview=True))
    if preview:
        _show_warnings(invocation, effect)
        invocation.output.document(effect)
        return

    move = effect["move"]
    before, after = effect["backlogBefore"], effect["backlogAfter"]
    last_move = f"the {MOVE_NAMES.get(move['kind'], 'move')} of {format_timestamp(move['movedAtMs'])}"
    invocation.output.note(f"Undoing {last_move} takes the backlog from {before:,} to {after:,} messages.")
    _show_warnings(invocation, effect)
    if (effect["harmful"] or after < before) and not allow_disruption:
        click.confirm(f"Undo {last_move} anyway?", abort=True, err=True)

    admin.undo_seek(topic, subscription, moved_at_ms=move["movedAtMs"])
    invocation.output.done(
        f"Undid the last move of {subscription}", move=move, backlogBefore=before, backlogAfter=after
    )


@subscriptions.command()
@topic_argument
@subscription_option
@click.option("--dead-letter-topic", type=TOPIC, help="Defaults to TOPIC-SUBSCRIPTION-DLQ.")
@click.option(
    "--from-subscription",
    metavar="NAME",
    help="Take the dead letters of this other subscription, even if it was deleted.",
)
@click.option("-n", "--count", type=click.IntRange(1), help="The most messages to publish. Defaults to all.")
@click.option(
    "-m",
    "--message",
    "selected",
    type=MESSAGE_ID,
    multiple=True,
    help="Publish only this message of the dead-letter topic. Repeatable.",
)
@click.option("--reason", help='Publish only the dead letters of this reason from "messages reasons".')
@click.option("--preview", is_flag=True, help="With --reason, only count them.")
@click.option(
    "--all-subscriptions", is_flag=True, help="Also deliver them to the topic's other subscriptions."
)
@edit_options
@yes_option
@with_admin
def redrive(
    invocation: Invocation,
    admin: Admin,
    /,
    topic: TopicName,
    subscription: str,
    dead_letter_topic: TopicName | None,
    yes: bool,
    count: int | None,
    selected: tuple[rest.MessageId, ...],
    reason: str | None,
    preview: bool,
    all_subscriptions: bool,
    from_subscription: str | None,
    **edits: Any,
) -> None:
    """Publish a subscription's dead letters to TOPIC again, or an edited copy in place of one.

    The topic's other subscriptions pass the messages. The command is safe to interrupt and to repeat.
    """
    is_edited = any(edit not in (None, {}, False) for edit in edits.values())
    if is_edited and len(selected) != 1:
        raise click.UsageError("To change a dead letter, select exactly one with --message.")
    given_selectors = [count is not None, bool(selected), reason is not None]
    if given_selectors.count(True) > 1:
        raise click.UsageError("Pass only one of --count, --message and --reason.")
    if preview and reason is None:
        raise click.UsageError("--preview requires --reason.")

    _confirm_redrive(invocation, admin, topic, subscription, ask=not (yes or preview))

    if reason is not None:
        verb = "to redrive" if preview else "redriven"
        totals = admin.redrive_by_reason(
            topic,
            subscription,
            reason,
            dead_letter_topic=dead_letter_topic,
            all_subscriptions=all_subscriptions,
            from_subscription=from_subscription,
            preview=preview,
            on_progress=lambda progress: invocation.output.note(
                f"{progress['redriven']:,} {verb}, {progress['remaining']:,} left to search"
            ),
        )
        invocation.output.document({"redriven": totals["redriven"], "skipped": totals["skipped"]})
        return

    if selected:
        source = dead_letter_topic or default_topic(topic, from_subscription or subscription)
        letters = [
            {**message_id, "edited": read_edited(admin, source, message_id, **edits) if is_edited else None}
            for message_id in selected
        ]
        outcome = admin.redrive_selected(
            topic,
            subscription,
            letters,
            dead_letter_topic=source,
            all_subscriptions=all_subscriptions,
            from_subscription=from_subscription,
        )
        invocation.output.document(outcome)
        return

    result = admin.redrive(
        topic,
        subscription,
        dead_letter_topic=dead_letter_topic,
        max_messages=count,
        all_subscriptions=all_subscriptions,
        from_subscription=from_subscription,
        on_progress=lambda totals: invocation.output.note(
            f"{totals['redriven']:,} redriven, {totals['remaining']:,} remaining"
        ),
    )
    if result["skipped"] and not result["redriven"]:
        invocation.output.note(
            "These failed on another subscription. To take them, pass --from-subscription."
        )
    invocation.output.document(result)


@subscriptions.group()
def replication() -> None:
    """Let consumers move between installations."""


@replication.command("get")
@topic_argument
@subscription_option
@with_admin
def get_replication(invocation: Invocation, admin: Admin, topic: TopicName, subscription: str) -> None:
    """Show a subscription's replication status."""
    invocation.output.document(admin.get_subscription_replication(topic, subscription))


@replication.command("enable")
@topic_argument
@subscription_option
@with_admin
def enable_replication(invocation: Invocation, admin: Admin, topic: TopicName, subscription: str) -> None:
    """Share acknowledgements with the topic's peers."""
    admin.enable_subscription_replication(topic, subscription)
    invocation.output.done(
        f"Enabled replication of {subscription}", topic=str(topic), subscription=subscription
    )


@replication.command("disable")
@topic_argument
@subscription_option
@preview_option
@disruption_option
@with_admin
def disable_replication(
    invocation: Invocation,
    admin: Admin,
    topic: TopicName,
    subscription: str,
    preview: bool,
    allow_disruption: bool,
) -> None:
    """Stop sending and applying acknowledgements."""
    change = setting_change(topic, REPLICATED, value=False)
    change["subscription"] = subscription
    review(admin, [change], preview=preview, allow_disruption=allow_disruption, is_stable=False)
    admin.disable_subscription_replication(topic, subscription)
    invocation.output.done(
        f"Disabled replication of {subscription}", topic=str(topic), subscription=subscription
    )


@subscriptions.command("export-checkpoint")
@topic_argument
@click.argument("file", type=TEXT_FILE, default="-")
@with_admin
def export_checkpoint(invocation: Invocation, admin: Admin, topic: TopicName, file: IO[str]) -> None:
    """Convert a checkpoint for use on a peer.

    Reads a serialized checkpoint from FILE or standard input.
    """
    click.echo(admin.export_checkpoint(topic, checkpoint_from_text(read_text(file))))


@subscriptions.command("import-checkpoint")
@topic_argument
@click.argument("file", type=TEXT_FILE, default="-")
@with_admin
def import_checkpoint(invocation: Invocation, admin: Admin, topic: TopicName, file: IO[str]) -> None:
    """Convert an exported checkpoint to a local one.

    Reads the output of export-checkpoint from FILE or standard input.
    """
    click.echo(admin.import_checkpoint(topic, read_text(file)).to_text())


def _read_peers(admin: Admin, topic: TopicName, subscription: str) -> str:
    try:
        return _describe_peers(admin.get_subscription_replication(topic, subscription))
    except OwnedByPulsar:
        return ""


def _describe_peers(status: rest.SubscriptionReplication) -> str:
    return "; ".join(
        f"{peer['name']}, where its consumers run" if peer["hasConsumers"] else peer["name"]
        for peer in status["peers"]
    )


def _confirm_move(invocation: Invocation, effect: rest.SeekPreview | None, peers: str, *, ask: bool) -> None:
    """`peers` names those on which the move skips messages too."""
    _show_warnings(invocation, effect)
    if peers:
        invocation.output.warn(
            f"The subscription is replicated. Skipped messages also count as acknowledged on {peers}."
        )

    if ask and peers:
        click.confirm("Skip them there too?", abort=True, err=True)
    elif ask and effect and effect["harmful"]:
        refusal = ChangeHarmful(change="position", effect="may delete or block messages")
        confirm_or_refuse("Move the subscription anyway?", refusal)


def _confirm_redrive(
    invocation: Invocation, admin: Admin, topic: TopicName, subscription: str, *, ask: bool
) -> None:
    """Ask on a standby, from which the redriven messages may never reach the consumers."""
    try:
        status = admin.get_subscription_replication(topic, subscription)
    except SubscriptionNotFound:
        return

    if peers := _describe_peers(status):
        invocation.output.warn(
            f"If the dead-letter topic is replicated, the dead letters also count as redriven on {peers}."
        )

    peer = status["activePeer"]
    if ask and peer:
        question = f"The consumers on {peer} get them only if this topic is replicated to it. Redrive here?"
        click.confirm(question, abort=True, err=True)


def _show_warnings(invocation: Invocation, preview: rest.SeekPreview | None) -> None:
    for warning in preview["warnings"] if preview else ():
        invocation.output.warn(warning)


def _show_result(invocation: Invocation, message: str, preview: rest.SeekPreview | None) -> None:
    if preview is None:
        invocation.output.done(message)
    else:
        invocation.output.document(preview)
