"""Parse and validate the options of the `scalable-topic` data source. See docs/how-to/spark-connector.md."""

import os
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from difflib import get_close_matches
from typing import Any, ClassVar, Literal, cast
from uuid import uuid4

import msgspec

from scalable.client.credentials import Token, TokenFile, environment_token, mask
from scalable.client.names import resolve_topic
from scalable.client.reading.topics import (
    DEFAULT_MAX_BYTES,
    DEFAULT_RETRY_TIMEOUT_SECONDS,
    Offsets,
    Position,
    ReadOptions,
)
from scalable.domain.names import TopicName, validate_part
from scalable.domain.producers import DeduplicationExpiry
from scalable.domain.strict_json import load_shallow_json
from scalable.domain.subscriptions.checkpoint import Checkpoint, checkpoint_from_json

FORMAT = "scalable-topic"
MAX_EPOCH = 2**29 - 1
DEFAULT_TRANSACTION_TIMEOUT_SECONDS = 300
PRODUCER_NAME = re.compile(r"[a-zA-Z0-9._:-]{1,100}")
COMPRESSIONS = ("zstd", "none")
Compression = Literal["none", "zstd"]

_COMMON = ("url", "topic", "token", "tokenFile", "retryTimeoutSeconds")
_SOURCE = (
    *_COMMON,
    "subscribe",
    *("starting", "startingOffsets", "startingTimestamp", "ending", "endingOffsets", "endingTimestamp"),
    *("maxMessagesPerSegment", "maxOffsetsPerTrigger", "maxBytesPerRequest"),
    *("minPartitions", "maxRecordsPerPartition"),
    *("holdRetention", "subscription", "kafka.group.id", "failOnDataLoss"),
)
_SINK = (
    *_COMMON,
    *("checkpointLocation", "queryName"),  # Spark's own options for a stream, which it passes on.
    *("orderBy", "producer", "epoch", "compression", "kafka.compression.type"),
    *("transactional", "transactionTimeoutSeconds"),
)
_HINTS = {
    "path": "Set topic, and call load() or save() without an argument.",
    "kafka.bootstrap.servers": "Set url to the URLs of the nodes.",
    "assign": "Segments come and go, so name whole topics in subscribe.",
    "subscribepattern": "List the topics in subscribe.",
    "startingoffsetsbytimestamp": "Use startingTimestamp.",
    "endingoffsetsbytimestamp": "Use endingTimestamp.",
    "minoffsetspertrigger": "Use a trigger interval to get larger micro-batches.",
    "groupidprefix": "Use subscription.",
    "includeheaders": "Read the properties column, which is always present.",
}


@dataclass(frozen=True, slots=True)
class DriverTokenFile:
    """Rereads a token file. An executor without the file uses the token that the driver read."""

    file: TokenFile
    initial: str = field(repr=False)

    def __call__(self) -> str:
        try:
            return self.file()
        except OSError:
            return self.initial


@dataclass(frozen=True, slots=True)
class SourceOptions(ReadOptions):
    """Validated reader options. Spark pickles them and sends them to the executors.

    Attributes:
        topics: The topics, each with its name as the option spells it.
        is_list: Whether the topics come from `subscribe`. Rows and streaming offsets then name their topic.
        max_messages: The limit of a micro-batch: in all if `is_total_limit`, otherwise per segment.
    """

    SKIP_OPTION: ClassVar[str] = "failOnDataLoss=false"

    topics: Mapping[TopicName, str]
    is_list: bool
    url: str
    token: Token = field(repr=False)
    starting: Mapping[TopicName, Position]
    ending: Mapping[TopicName, Position]
    max_messages: int | None
    is_total_limit: bool
    min_partitions: int
    max_partition_messages: int
    hold_retention: bool
    subscription: str | None

    def explain_loss(self) -> str:
        remedy = ReadOptions.explain_loss(self)  # `super()` fails in a dataclass with slots.
        if self.subscription is None or not self.hold_retention:
            return remedy
        return (
            f"If another query also uses the subscription {self.subscription}, that query has released them, "
            f"so give each query its own. {remedy}"
        )

    @property
    def first_topic(self) -> TopicName:
        return next(iter(self.topics))


@dataclass(frozen=True, slots=True)
class SinkOptions:
    """Validated writer options.

    Attributes:
        namespace: The namespace of the short topic names in the rows.
        producer: The start of the producer names, by which the server recognizes a repeated write. It is None
            only for a streaming query without the `producer` option, which uses `spark-<query id>`.
    """

    topic: TopicName
    namespace: str
    url: str
    token: Token = field(repr=False)
    producer: str | None
    epoch: int
    compression: Compression
    order: tuple[str, ...]
    timeout_seconds: int
    deduplication_expiry: DeduplicationExpiry
    checkpoint_location: str | None
    transactional: bool
    transaction_timeout_seconds: int


def source_options(given: Mapping[str, str]) -> SourceOptions:
    """Parse reader options. Raises ValueError, InvalidName or InvalidParameter."""
    options = _require_known(given, _SOURCE)
    is_list = _one_of(options, "topic", "subscribe") == "subscribe"
    token = _require_token(options)

    # Only `subscribe` is split, because a topic's name may contain a comma.
    names = [name.strip() for name in options["subscribe"].split(",")] if is_list else [options["topic"]]
    topics = {resolve_topic(name): name for name in names}

    starting = _positions(options, "starting", list(topics), edges=("earliest", "latest"))
    ending = _positions(options, "ending", list(topics), edges=("latest",))
    for start, end in zip(starting.values(), ending.values(), strict=True):
        if isinstance(start, int) and isinstance(end, int) and end < start:
            raise ValueError("endingTimestamp is before startingTimestamp.")

    limit_option = _one_of(options, "maxMessagesPerSegment", "maxOffsetsPerTrigger")
    subscription = options.get(_one_of(options, "subscription", "kafka.group.id"))
    return SourceOptions(
        topics=topics,
        is_list=is_list,
        url=_url(options),
        token=token,
        retry_timeout_seconds=_positive_int(options, "retryTimeoutSeconds", DEFAULT_RETRY_TIMEOUT_SECONDS),
        starting=starting,
        ending=ending,
        max_messages=_positive_int(options, limit_option, 1) if limit_option in options else None,
        is_total_limit=limit_option == "maxOffsetsPerTrigger",
        max_bytes=_positive_int(options, "maxBytesPerRequest", DEFAULT_MAX_BYTES),
        min_partitions=_positive_int(options, "minPartitions", 1),
        max_partition_messages=_positive_int(options, "maxRecordsPerPartition", 2**63),
        hold_retention=_boolean(options, "holdRetention", default=True),
        subscription=None if subscription is None else validate_part(subscription, "subscription"),
        fail_on_data_loss=_boolean(options, "failOnDataLoss", default=True),
    )


def sink_options(given: Mapping[str, str], *, named_by_query: bool) -> SinkOptions:
    """Parse writer options. Raises ValueError or InvalidName.

    A batch write without `producer` gets a random name here on the driver, so that retried tasks share it.
    """
    options = _require_known(given, _SINK)
    token = _require_token(options)

    compression = options.get(_one_of(options, "compression", "kafka.compression.type"), COMPRESSIONS[0])
    if compression not in COMPRESSIONS:
        raise ValueError(f"compression must be one of {', '.join(COMPRESSIONS)}, not {compression!r}.")

    producer = options.get("producer")
    if producer is not None and not PRODUCER_NAME.fullmatch(producer):
        raise ValueError(
            f"Invalid producer name {producer!r}. Use 1 to 100 of the characters a-z A-Z 0-9 . _ : -"
        )

    if "epoch" in options and (named_by_query or producer is None):
        raise ValueError("epoch applies only to a batch write that sets producer, as in foreachBatch.")
    epoch = options.get("epoch", "0")
    if not re.fullmatch(r"[0-9]{1,9}", epoch) or int(epoch) > MAX_EPOCH:
        raise ValueError(f"epoch must be an integer from 0 to {MAX_EPOCH}, not {epoch!r}.")

    return SinkOptions(
        epoch=int(epoch),
        topic=resolve_topic(options["topic"]),
        namespace=os.environ.get("SCALABLE_NAMESPACE") or "public/default",
        url=_url(options).rstrip("/"),
        token=token,
        producer=producer or (None if named_by_query else f"spark-{uuid4()}"),
        # A stream or a named batch can be repeated at any later time.
        deduplication_expiry="never" if named_by_query or producer else "idle",
        checkpoint_location=options.get("checkpointLocation") if named_by_query else None,
        transactional=_boolean(options, "transactional", default=False),
        transaction_timeout_seconds=_positive_int(
            options, "transactionTimeoutSeconds", DEFAULT_TRANSACTION_TIMEOUT_SECONDS
        ),
        compression=cast("Compression", compression),
        order=tuple(name.strip() for name in options.get("orderBy", "").split(",") if name.strip()),
        timeout_seconds=_positive_int(options, "retryTimeoutSeconds", DEFAULT_RETRY_TIMEOUT_SECONDS),
    )


def parse_offset(offset: object) -> Checkpoint:
    """Parse a streaming offset: a checkpoint that may also have the query's subscription and start."""
    if isinstance(offset, Mapping):
        offset = {name: value for name, value in offset.items() if name not in {"subscription", "initial"}}
    return checkpoint_from_json(offset)


def _require_known(given: Mapping[str, str], names: Sequence[str]) -> dict[str, str]:
    """Restore the spelling of the names, which Spark passes in lower case."""
    spellings = {name.lower(): name for name in names}
    unknown_names = {name.lower() for name in given} - spellings.keys()
    if unknown_names:
        name = min(unknown_names)
        raise ValueError(f"The {FORMAT} format has no option {name}. {_hint(name, spellings)}")
    return {spellings[name.lower()]: value for name, value in given.items()}


def _hint(unknown_name: str, spellings: Mapping[str, str]) -> str:
    """Say what to use instead of an unknown option. `spellings` has the known names, by their lower case."""
    if unknown_name in _HINTS:
        return _HINTS[unknown_name]
    if similar_names := get_close_matches(unknown_name, spellings, n=1, cutoff=0.85):
        return f"Did you mean {spellings[similar_names[0]]}?"
    return f"Its options are {', '.join(spellings.values())}."


def _one_of(options: Mapping[str, str], *names: str) -> str:
    """Return the one of these alternatives that is set, or the first if none is."""
    given_names = [name for name in names if name in options]
    if len(given_names) > 1:
        raise ValueError(f"Set only one of {' and '.join(given_names)}.")
    return given_names[0] if given_names else names[0]


def _url(options: Mapping[str, str]) -> str:
    return options.get("url", os.environ.get("SCALABLE_URL", ""))


def _require_token(options: Mapping[str, str]) -> Token:
    token: Token = mask(options.get("token", ""))
    if not token and options.get("tokenFile"):
        token = TokenFile(options["tokenFile"])
    elif "token" not in options:
        token = environment_token()

    has_topic = options.get("topic") or options.get("subscribe")
    if not (_url(options) and has_topic and token):
        raise ValueError(f"The {FORMAT} format needs the options url, topic, and token or tokenFile.")
    return DriverTokenFile(token, token()) if isinstance(token, TokenFile) else token


def _positions(
    options: Mapping[str, str], side: str, topics: Sequence[TopicName], *, edges: Sequence[Position]
) -> dict[TopicName, Position]:
    """Parse the start or the end of each topic. The first of the `edges` is the default."""
    name = _one_of(options, side, f"{side}Offsets", f"{side}Timestamp")
    if name not in options:
        return dict.fromkeys(topics, edges[0])

    text = options[name].strip()
    if name.endswith("Timestamp"):
        return dict.fromkeys(topics, _time_ms(name, text))
    for edge in edges:
        if text.lower() == edge:
            return dict.fromkeys(topics, edge)

    if not text.startswith("{"):
        raise ValueError(
            f"{name} must be {', '.join(map(str, edges))} or a checkpoint as JSON, not {text!r}."
        )
    try:
        return _checkpoints(load_shallow_json(text), topics)
    except ValueError as error:
        raise ValueError(f"{name} is not a checkpoint: {error}") from error


def _checkpoints(body: Any, topics: Sequence[TopicName]) -> dict[TopicName, Position]:
    """Parse the checkpoint of the only topic, or an object with a checkpoint or offsets for each topic."""
    if len(topics) == 1 and not all(isinstance(value, dict) for value in body.values()):
        return {topics[0]: parse_offset(body)}

    values_by_topic = {resolve_topic(name): value for name, value in body.items()}
    if values_by_topic.keys() != set(topics):
        raise ValueError(f"it must have one entry for each of {', '.join(map(str, topics))}")

    positions: dict[TopicName, Position] = {}
    for topic, value in values_by_topic.items():
        if isinstance(value, dict) and "incarnation" in value:
            positions[topic] = parse_offset(value)
        else:
            positions[topic] = msgspec.convert(value, Offsets, str_keys=True)
    return positions


def _time_ms(name: str, text: str) -> int:
    if re.fullmatch(r"[0-9]{1,14}", text):
        return int(text)
    with suppress(ValueError):
        time = datetime.fromisoformat(text)
        if time.tzinfo is not None:
            return max(0, round(time.timestamp() * 1000))
    raise ValueError(
        f"{name} must be Unix milliseconds or a time with a zone, such as 2026-11-27T08:00Z, not {text!r}."
    )


def _positive_int(options: Mapping[str, str], name: str, default: int) -> int:
    text = options.get(name, str(default))
    if not (text.isascii() and text.isdecimal()) or int(text) < 1:
        raise ValueError(f"{name} must be an integer of at least 1, not {text!r}.")
    return int(text)


def _boolean(options: Mapping[str, str], name: str, *, default: bool) -> bool:
    text = options.get(name, str(default))
    if text.lower() not in {"true", "false"}:
        raise ValueError(f"{name} must be true or false, not {text!r}.")
    return text.lower() == "true"
