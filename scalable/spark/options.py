"""Parse and validate the options of the `scalable-topic` data source."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Literal, cast
from uuid import uuid4

from scalable.client.credentials import Token, TokenFile, environment_token
from scalable.domain.names import TopicName, validate_part
from scalable.domain.producers import DeduplicationExpiry
from scalable.domain.strict_json import load_shallow_json
from scalable.domain.subscriptions.checkpoint import Checkpoint, checkpoint_from_json

FORMAT = "scalable-topic"
DEFAULT_MAX_MESSAGES = 10_000
DEFAULT_MAX_BYTES = 4 * 1024 * 1024
DEFAULT_RETRY_TIMEOUT_SECONDS = 60
DEFAULT_TRANSACTION_TIMEOUT_SECONDS = 300
PRODUCER_NAME = re.compile(r"[a-zA-Z0-9._:-]{1,100}")
COMPRESSIONS = ("zstd", "none")
Compression = Literal["none", "zstd"]
Starting = Literal["earliest", "latest"] | Checkpoint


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
class SourceOptions:
    """Validated reader options. Spark pickles them and sends them to the executors."""

    topic: TopicName
    url: str
    token: Token
    retry_timeout_seconds: int
    starting: Starting
    ending: Checkpoint | None
    max_messages: int
    max_bytes: int
    hold_retention: bool
    subscription: str | None
    fail_on_data_loss: bool


@dataclass(frozen=True, slots=True)
class SinkOptions:
    """Validated writer options.

    Attributes:
        producer: The start of the producer names, by which the server recognizes a repeated write. It is None
            only for a streaming query without the `producer` option, which uses `spark-<query id>`.
    """

    topic: TopicName
    url: str
    token: Token
    producer: str | None
    compression: Compression
    order: tuple[str, ...]
    timeout_seconds: int
    deduplication_expiry: DeduplicationExpiry
    checkpoint_location: str | None
    transactional: bool
    transaction_timeout_seconds: int


def source_options(options: Mapping[str, str]) -> SourceOptions:
    """Parse reader options. Raises ValueError or InvalidParameter."""
    token = _require_token(options)
    return SourceOptions(
        topic=TopicName.resolve(options["topic"]),
        url=_url(options),
        token=token,
        retry_timeout_seconds=_positive_int(options, "retryTimeoutSeconds", DEFAULT_RETRY_TIMEOUT_SECONDS),
        starting=_starting(options.get("starting", "earliest")),
        ending=_ending(options.get("ending", "latest")),
        max_messages=_positive_int(options, "maxMessagesPerSegment", DEFAULT_MAX_MESSAGES),
        max_bytes=_positive_int(options, "maxBytesPerRequest", DEFAULT_MAX_BYTES),
        hold_retention=_boolean(options, "holdRetention", default=True),
        subscription=validate_part(options["subscription"], "subscription")
        if "subscription" in options
        else None,
        fail_on_data_loss=_boolean(options, "failOnDataLoss", default=False),
    )


def sink_options(options: Mapping[str, str], *, named_by_query: bool) -> SinkOptions:
    """Parse writer options. Raises ValueError.

    A batch write without `producer` gets a random name here on the driver, so that retried tasks share it.
    """
    token = _require_token(options)
    compression = options.get("compression", COMPRESSIONS[0])
    if compression not in COMPRESSIONS:
        raise ValueError(f"compression must be one of {', '.join(COMPRESSIONS)}, not {compression!r}.")
    producer = options.get("producer")
    if producer is not None and not PRODUCER_NAME.fullmatch(producer):
        raise ValueError(
            f"Invalid producer name {producer!r}. Use 1 to 100 of the characters a-z A-Z 0-9 . _ : -"
        )
    return SinkOptions(
        topic=TopicName.resolve(options["topic"]),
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
    """Parse a streaming offset, which is a checkpoint that may also name the query's subscription."""
    if isinstance(offset, Mapping):
        offset = {name: value for name, value in offset.items() if name != "subscription"}
    return checkpoint_from_json(offset)


def _url(options: Mapping[str, str]) -> str:
    return options.get("url", os.environ.get("SCALABLE_URL", ""))


def _require_token(options: Mapping[str, str]) -> Token:
    token: Token = options.get("token", "")
    if not token and options.get("tokenFile"):
        token = TokenFile(options["tokenFile"])
    elif "token" not in options:
        token = environment_token()
    if not (_url(options) and options.get("topic") and token):
        raise ValueError(f"The {FORMAT} format needs the options url, topic, and token or tokenFile.")
    return DriverTokenFile(token, token()) if isinstance(token, TokenFile) else token


def _starting(text: str) -> Starting:
    match text.strip():
        case "earliest":
            return "earliest"
        case "latest":
            return "latest"
        case checkpoint if checkpoint.startswith("{"):
            return _checkpoint("starting", checkpoint)
        case _:
            raise ValueError(f"starting must be earliest, latest or a checkpoint as JSON, not {text!r}.")


def _ending(text: str) -> Checkpoint | None:
    if text.strip() == "latest":
        return None
    if text.strip().startswith("{"):
        return _checkpoint("ending", text)
    raise ValueError(f"ending must be latest or a checkpoint as JSON, not {text!r}.")


def _checkpoint(name: str, text: str) -> Checkpoint:
    try:
        return parse_offset(load_shallow_json(text))
    except ValueError as error:
        raise ValueError(f"{name} is not a checkpoint: {error}") from error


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
