"""Decode the values that `consume` prints."""

from collections.abc import Callable
from functools import lru_cache

from scalable.cli.invocation import Invocation
from scalable.client import Message, QueueMessage
from scalable.client.consumer.schemas import SchemaKey, find_schema_key
from scalable.client.schemas import MAX_CACHED_SCHEMAS, fetch_schema
from scalable.domain.errors import Forbidden, SchemaInvalid, SchemaNotFound, TopicNotFound, ValueUndecodable
from scalable.domain.schemas import SchemaType
from scalable.domain.subscriptions import dead_letters
from scalable.wire.records.batch import Record
from scalable.wire.records.header import MAX_UNCOMPRESSED_BYTES
from scalable.wire.schemas.values import build_formatter


class MessageDecoder:
    """Reads each schema when the first message needs it."""

    def __init__(self, invocation: Invocation) -> None:
        self._invocation = invocation
        self._get_formatter = lru_cache(MAX_CACHED_SCHEMAS)(self._load)

    def describe(self, message: Message | QueueMessage) -> dict[str, str | None]:
        """Return the fields that `messages browse --decode` adds.

        A failure that is not the message's own is raised, so that the message is not acknowledged.
        """
        is_readable = message.value is not None and not message.encrypted
        formatter = self._get_formatter(find_schema_key(message)) if is_readable else None
        if formatter is None or isinstance(formatter, str):
            return {"decoded": None, "decodingProblem": formatter}

        try:
            decoded = formatter(Record(message.key, message.value, properties=message.properties))
        except ValueUndecodable as error:
            return {"decoded": None, "decodingProblem": error.reason}
        return {"decoded": decoded, "decodingProblem": None}

    def _load(self, key: SchemaKey) -> Callable[[Record], str] | str | None:
        """Return a schema's formatter, or why there is none. None means that the values are plain."""
        if key.stated_in and not dead_letters.may_follow(key.stated_in, key.topic):
            return f"The message names a schema of {key.topic}, which is in another namespace."

        try:
            with self._invocation.admin() as admin:
                schema = fetch_schema(admin, key.topic, key.version)
        except (SchemaNotFound, SchemaInvalid) as error:
            return None if key.version is None else error.reason
        except (Forbidden, TopicNotFound) as error:
            if key.stated_in:  # Any producer can name any origin.
                return error.reason
            raise
        if schema.type is SchemaType.NONE and not schema.problem:
            return None

        try:
            return build_formatter(schema, max_bytes=MAX_UNCOMPRESSED_BYTES)
        except ValueUndecodable as error:
            if isinstance(error.__cause__, ImportError):
                raise
            return error.reason
