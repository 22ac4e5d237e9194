"""The `consume` command."""

import asyncio
import stat
import sys
from functools import partial
from math import inf
from typing import Any

import click

from scalable.cli.commands.messages import WHOLE_VALUE_BYTES, MessageReader, format_message
from scalable.cli.decoding import MessageDecoder
from scalable.cli.invocation import MAX_PAGE_SIZE, Invocation, fetch_all
from scalable.cli.params import (
    DURATION,
    NAMESPACE,
    START,
    TOPIC,
    exclusive_option,
    filter_option,
    pairs_to_dict,
    yes_option,
)
from scalable.cli.streams import get_file_mode
from scalable.client import (
    AcknowledgementOverdue,
    Admin,
    AsyncCheckpointConsumer,
    AsyncMultiTopicQueueConsumer,
    AsyncMultiTopicStreamConsumer,
    AsyncQueueConsumer,
    AsyncStreamConsumer,
    Checkpoint,
    ConnectionLost,
    Message,
    MultiTopicMessage,
    MultiTopicQueueMessage,
    QueueMessage,
)
from scalable.client.connection import RETRIABLE_ERRORS
from scalable.client.consumer.base import MAX_INTERVAL_SECONDS, MIN_INTERVAL_SECONDS
from scalable.domain.errors import ScalableError, SubscriptionNotFound, TopicDeleted, TopicNotFound
from scalable.domain.names import TopicName
from scalable.wire.json_messages import labels_to_json, value_to_json

TYPES = ("stream", "queue", "checkpoint")
AUTO_COMMIT_SECONDS = 1.0
ERROR_CHECK_SECONDS = 1.0
INTERRUPTED_SECONDS = 10.0  # Bounds the final commit after Ctrl-C.
MAX_BATCH_MESSAGES = 1_000
FILE_WRITE_CHARACTERS = 256 * 1024
PIPE_WRITE_CHARACTERS = 4 * 1024
"""A slow program frees a pipe by pages, so such a write blocks no longer than that of one message."""

MULTI_TOPIC_MESSAGES = (MultiTopicMessage, MultiTopicQueueMessage)
AnyConsumer = (
    AsyncStreamConsumer
    | AsyncQueueConsumer
    | AsyncCheckpointConsumer
    | AsyncMultiTopicStreamConsumer
    | AsyncMultiTopicQueueConsumer
)


@click.command()
@click.argument("topic", type=TOPIC, required=False)
@click.option("--namespace", type=NAMESPACE, help="Read all current and future topics of a namespace.")
@filter_option
@click.option("-s", "--subscription", help="Subscription or checkpoint group that records the position.")
@click.option(
    "--type", "kind", type=click.Choice(TYPES), default="stream", show_default=True, help="Consumer type."
)
@click.option("-n", "--count", type=click.IntRange(1), help="Exit after this many messages.")
@click.option("--idle", type=DURATION, help="Exit after this long without a message, such as 10s.")
@click.option(
    "--from",
    "start",
    type=START,
    default="earliest",
    show_default=True,
    help="Where to start, unless the subscription already exists.",
)
@click.option("--replicated", is_flag=True, help="Mark the subscription as replicated.")
@exclusive_option
@click.option("--name", help="Consumer name. Reuse it to keep the same keys after a restart.")
@click.option(
    "--max-poll-interval",
    type=DURATION,
    help="Give the work to other consumers while the output is blocked for longer than this.",
)
@click.option(
    "--ack/--no-ack",
    default=None,
    help="Acknowledge printed messages. That is the default, but output into a pipe needs a choice.",
)
@click.option(
    "--fail-on-data-loss/--no-fail-on-data-loss",
    default=True,
    help="With --type checkpoint, stop if unread messages were deleted (the default).",
)
@click.option("--decode", is_flag=True, help="Print each value as its schema decodes it.")
@yes_option
@click.pass_obj
def consume(
    invocation: Invocation,
    topic: TopicName | None,
    namespace: str | None,
    properties: tuple[tuple[str, str], ...],
    subscription: str | None,
    kind: str,
    count: int | None,
    idle: float | None,
    start: Any,
    replicated: bool,
    exclusive: bool,
    name: str | None,
    max_poll_interval: float | None,
    ack: bool | None,
    fail_on_data_loss: bool,
    decode: bool,
    yes: bool,
) -> None:
    """Print and acknowledge messages.

    Creates the subscription if it does not exist. Without --subscription, the command changes nothing on
    the server. Runs until Ctrl-C unless --count or --idle is set. Asks before it consumes a standby.
    """
    if kind == "checkpoint" and ack is False:
        raise click.UsageError("--no-ack cannot be used with --type checkpoint.")
    if replicated and (subscription is None or kind == "checkpoint"):
        raise click.UsageError("--replicated requires a stream or queue --subscription.")
    if exclusive and (subscription is None or kind != "stream"):
        raise click.UsageError("--exclusive requires a stream --subscription.")
    if (topic is None) == (namespace is None):
        raise click.UsageError("Pass either TOPIC or --namespace.")
    if properties and namespace is None:
        raise click.UsageError("--property requires --namespace.")

    if subscription is None:
        if topic is None or kind != "stream" or name or isinstance(start, Checkpoint):
            raise click.UsageError("--namespace, --type, --name and checkpoints require --subscription.")
        count_read = _browse(invocation, topic, start, count=count, idle=idle, decode=decode)
        invocation.output.note(f"Messages consumed: {count_read}")
        return

    options = _consumer_options(name, max_poll_interval, replicated=replicated, exclusive=exclusive)
    options |= _gap_options(kind, fail_on_data_loss=fail_on_data_loss)
    if topic is not None:
        consumer = _topic_consumer(invocation, topic, subscription, kind, start, options)
    else:
        consumer = _namespace_consumer(
            invocation, str(namespace), pairs_to_dict(properties), subscription, kind, start, options
        )

    if ack is None and _prints_into_pipe():
        raise click.UsageError(
            "A message in a pipe is lost if the next program fails or stops reading. Pass --ack to accept "
            "that, or --no-ack to leave the messages in the subscription. To process them, use `worker`."
        )

    # This makes the first request, so it comes after all checks of the arguments.
    _confirm_takeover(invocation, topic, str(namespace), subscription, yes=yes)
    count_read = asyncio.run(
        _read(invocation, consumer, count=count, idle=idle, acknowledge=ack is not False, decode=decode)
    )
    invocation.output.note(f"Messages consumed: {count_read}")


def _prints_into_pipe() -> bool:
    """Some shells and runtimes connect their programs with a socket instead."""
    mode = get_file_mode(sys.stdout)
    return stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode)


def _consumer_options(
    name: str | None, max_poll_interval_seconds: float | None, *, replicated: bool, exclusive: bool
) -> dict[str, Any]:
    """Return only the options that are set, because not every type of consumer accepts all of them."""
    all_options = {"name": name, "replicated": replicated, "exclusive": exclusive}
    options: dict[str, Any] = {option: value for option, value in all_options.items() if value}

    if max_poll_interval_seconds is not None:
        if not MIN_INTERVAL_SECONDS <= max_poll_interval_seconds <= MAX_INTERVAL_SECONDS:
            raise click.UsageError("--max-poll-interval must be between 0.1s and 7d.")
        options["max_poll_interval_seconds"] = max_poll_interval_seconds
    return options


def _gap_options(kind: str, *, fail_on_data_loss: bool) -> dict[str, Any]:
    if fail_on_data_loss:
        return {}
    if kind != "checkpoint":
        raise click.UsageError("--no-fail-on-data-loss requires --type checkpoint.")
    return {"fail_on_data_loss": False}


def _confirm_takeover(
    invocation: Invocation, topic: TopicName | None, namespace: str, subscription: str, *, yes: bool
) -> None:
    if yes:
        return

    with invocation.admin() as admin:
        peers = _find_active_peers(admin, topic, namespace, subscription)

    if peers:
        invocation.output.warn(
            f"{subscription} is a standby of {', '.join(sorted(peers))}. The messages that you acknowledge"
            " here count as acknowledged there."
        )
        click.confirm("Consume it here?", abort=True, err=True)


def _find_active_peers(admin: Admin, topic: TopicName | None, namespace: str, subscription: str) -> set[str]:
    """Return the peers on which the consumers run, for one topic or else for those of a namespace."""
    if topic is None:
        summaries = fetch_all(
            lambda size, offset: admin.search_subscriptions(
                namespace, search=subscription, limit=size, offset=offset
            )["subscriptions"],
            None,
        )

        peers: set[str] = set()
        for summary in summaries:
            if summary["name"] == subscription and summary.get("standby"):
                peers.update(summary.get("peers", []))
        return peers

    try:
        peer = admin.get_subscription_replication(topic, subscription)["activePeer"]
    except TopicNotFound, SubscriptionNotFound:
        return set()
    return {peer} if peer else set()


def _browse(
    invocation: Invocation,
    topic: TopicName,
    start: str | int,
    *,
    count: int | None,
    idle: float | None,
    decode: bool,
) -> int:
    """Print messages without a subscription, and return how many were printed."""
    count_read = 0
    with invocation.admin() as admin:
        fetch = partial(admin.browse_messages, topic, since_ms=start if isinstance(start, int) else None)
        cursor = fetch(count=1)["tailCursor"] if start == "latest" else None
        messages = MessageReader(fetch, warn=invocation.output.warn).read(
            cursor=cursor,
            idle_seconds=inf if idle is None else idle,
            count=min(count or MAX_PAGE_SIZE, MAX_PAGE_SIZE),
            max_value_bytes=WHOLE_VALUE_BYTES,
            decode=decode,
        )

        for message in messages:
            if "redrivenFor" in message:
                continue

            invocation.output.event({"topic": str(topic), **message}, format_message(message))
            count_read += 1
            if count_read == count:
                break
    return count_read


def _topic_consumer(
    invocation: Invocation,
    topic: TopicName,
    subscription: str,
    kind: str,
    start: Any,
    options: dict[str, Any],
) -> AnyConsumer:
    if kind == "checkpoint":
        return AsyncCheckpointConsumer(
            invocation.url,
            topic,
            invocation.token,
            group=subscription,
            initial_position=start,
            auto_commit_interval_seconds=AUTO_COMMIT_SECONDS,
            **options,
        )
    if kind == "queue":
        return AsyncQueueConsumer(
            invocation.url, topic, subscription, invocation.token, initial_position=start, **options
        )
    return AsyncStreamConsumer(
        invocation.url, topic, subscription, invocation.token, initial_position=start, **options
    )


def _namespace_consumer(
    invocation: Invocation,
    namespace: str,
    properties: dict[str, str],
    subscription: str,
    kind: str,
    start: Any,
    options: dict[str, Any],
) -> AnyConsumer:
    if isinstance(start, Checkpoint):
        raise click.UsageError("A checkpoint applies to one topic. With --namespace, pass a time to --from.")

    keywords: dict[str, Any] = {"properties": properties, **options}
    arguments = (invocation.url, namespace, subscription, invocation.token)
    if kind == "queue":
        return AsyncMultiTopicQueueConsumer(*arguments, **keywords, initial_position=start)
    if kind == "stream":
        return AsyncMultiTopicStreamConsumer(*arguments, **keywords, initial_position=start)
    raise click.UsageError("--namespace requires --type stream or --type queue.")


async def _read(
    invocation: Invocation,
    consumer: AnyConsumer,
    *,
    count: int | None,
    idle: float | None,
    acknowledge: bool,
    decode: bool,
) -> int:
    count_read = 0
    batch_size = 1
    write_size = FILE_WRITE_CHARACTERS if stat.S_ISREG(get_file_mode(sys.stdout)) else PIPE_WRITE_CHARACTERS
    decoder = MessageDecoder(invocation) if decode else None
    to_json, to_line = partial(_to_json, decoder), partial(_to_line, decoder)

    async with consumer:
        _raise_topic_error(consumer, only_final=True)
        while count is None or count_read < count:
            limit = batch_size if count is None else min(batch_size, count - count_read)
            try:
                messages: Any = await consumer.receive_batch(
                    limit, ERROR_CHECK_SECONDS if idle is None else idle
                )
            except TimeoutError:
                if idle is None:  # Topics can also appear or fail after the start.
                    _raise_topic_error(consumer, only_final=True)
                    continue
                _raise_topic_error(consumer)
                break
            except AcknowledgementOverdue as error:
                raise click.ClickException("With --no-ack, a stream cannot pass a split or merge.") from error
            except asyncio.CancelledError:  # Ctrl-C. Commit so that printed messages are not repeated.
                await _commit(consumer, min(invocation.timeout_seconds, INTERRUPTED_SECONDS))
                raise

            printed_size = invocation.output.events(messages, to_json, to_line)
            if acknowledge and not isinstance(consumer, AsyncCheckpointConsumer):
                consumer.acknowledge_batch(messages)
            count_read += len(messages)

            fitting_count = len(messages) * write_size // printed_size
            batch_size = max(1, min(fitting_count, MAX_BATCH_MESSAGES))

        await _commit(consumer, invocation.timeout_seconds)
    return count_read


async def _commit(consumer: AnyConsumer, timeout_seconds: float) -> None:
    """Commit a checkpoint consumer's position. Other consumers flush their acknowledgements on close."""
    if not isinstance(consumer, AsyncCheckpointConsumer):
        return
    try:
        await consumer.commit(consumer.checkpoint(), timeout_seconds)
    except TimeoutError:
        raise ConnectionLost(1006, "commit timed out; the last messages will be redelivered") from None


def _raise_topic_error(consumer: AnyConsumer, *, only_final: bool = False) -> None:
    """Raise a namespace consumer's first error, so that a failing topic does not appear to be empty.

    With `only_final`, raise only if every topic has failed permanently.
    """
    if not isinstance(consumer, AsyncMultiTopicStreamConsumer | AsyncMultiTopicQueueConsumer):
        return

    errors = consumer.topic_errors
    has_working_topic = len(errors) < len(consumer.topics)
    temporary_errors = (*RETRIABLE_ERRORS, TopicDeleted, TopicNotFound)
    may_recover = has_working_topic or any(isinstance(error, temporary_errors) for error in errors.values())
    if not errors or (only_final and may_recover):
        return

    topic, error = next(iter(errors.items()))
    if isinstance(error, ScalableError):
        raise error
    raise ConnectionLost(1006, f"{topic}: {error}") from error


def _to_json(decoder: MessageDecoder | None, message: Message | QueueMessage) -> dict[str, Any]:
    message_id = message.message_id
    body: dict[str, Any] = {
        "topic": str(message.topic),
        "key": message.key,
        **value_to_json(message.value),
        "segmentId": message_id.segment_id,
        "offset": message_id.offset,
        "publishedAtMs": message.published_at_ms,
        "eventTimeMs": message.event_time_ms,
        "properties": dict(message.properties),
        **labels_to_json(message.attributes, encrypted=message.encrypted),
    }
    if isinstance(message, QueueMessage):
        body["deliveries"] = message.deliveries
    if decoder:
        body |= decoder.describe(message)
    return body


def _to_line(decoder: MessageDecoder | None, message: Message | QueueMessage) -> str:
    message_id = message.message_id
    line = format_message(
        {
            "segmentId": message_id.segment_id,
            "offset": message_id.offset,
            "key": message.key,
            "encrypted": message.encrypted,
            **value_to_json(message.value),
            **(decoder.describe(message) if decoder else {}),
        }
    )
    return f"{message.topic}\t{line}" if isinstance(message, MULTI_TOPIC_MESSAGES) else line
