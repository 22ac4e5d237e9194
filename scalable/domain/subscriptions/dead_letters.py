"""The names and message properties that link a dead letter to the subscription where it failed."""

import re
from collections.abc import Collection, Mapping
from contextlib import suppress
from hashlib import sha256
from typing import Literal

from scalable.domain.entries import MIN_TIMESTAMP_US, PART_BIT, EntryId
from scalable.domain.errors import EntryIdOverflow, InvalidName, InvalidRange
from scalable.domain.names import SEGMENT_SCHEME, SegmentName, TopicName

Handling = Literal["redriven", "discarded"]

ORIGINAL_TOPIC = "original-topic"
ORIGINAL_SUBSCRIPTION = "original-subscription"
ORIGINAL_MESSAGE_ID = "original-message-id"
DELIVERIES = "deliveries"
FAILURE_REASON = "failure-reason"
ORIGINAL_PRODUCER = "original-producer"
ORIGINAL_SCHEMA_VERSION = "original-schema-version"
"""The version in the original topic. Only a dead letter whose own topic lacks the schema has this."""
PULSAR_TOPIC = "REAL_TOPIC"
PULSAR_SUBSCRIPTION = "REAL_SUBSCRIPTION"
"""Only Java's client sets this."""
PULSAR_MESSAGE_ID = "ORIGIN_MESSAGE_ID"
PULSAR_RETRY_PROPERTIES = ("RECONSUMETIMES", "DELAY_TIME", "RETRY_TOPIC", "ORIGIN_MESSAGE_IDY_TIME")
ORIGIN_PROPERTIES = frozenset(
    {
        ORIGINAL_TOPIC,
        ORIGINAL_SUBSCRIPTION,
        ORIGINAL_MESSAGE_ID,
        DELIVERIES,
        FAILURE_REASON,
        ORIGINAL_PRODUCER,
        ORIGINAL_SCHEMA_VERSION,
        PULSAR_TOPIC,
        PULSAR_SUBSCRIPTION,
        PULSAR_MESSAGE_ID,
        *PULSAR_RETRY_PROPERTIES,
    }
)
PRODUCER_PREFIX = "dead-letter-producer-"
"""The SDK's producer of dead letters tells by its name, because a message may have no room for its origin."""
REDRIVE_OF = "redrive-of"
"""On a redriven copy, the id of the message that failed first."""
MAX_REASON_CHARACTERS = 1_000
REDRIVE_PREFIX = "dlq-redrive-"
REDRIVEN = f"{REDRIVE_PREFIX}all"
"""The subscription that acknowledges only what was redriven. The first skip creates it."""
DISCARDED = f"{REDRIVE_PREFIX}discarded"
"""The subscription that acknowledges what was discarded. No redrive publishes those dead letters."""
TOPIC_SUFFIX = "-DLQ"
RETRY_SUFFIX = "-RETRY"
TOPIC_PROPERTY = "dead-letter-topic"
"""A topic with this property set to "true" is a dead-letter topic, whatever its name."""
RETENTION_SECONDS = 14 * 86_400
"""How long a new topic keeps the dead letters that were handled. The others stay until they are."""
MAX_TOPICS = 100
"""How many dead-letter topics the workers of one topic can create without the admin permission."""
RESERVE_BYTES = 64 * 1024 * 1024
"""How far dead letters may exceed a namespace's total storage limit.

A failed message keeps all later messages of its segment stored until it is dead-lettered. Without a reserve,
a full namespace could never free that space.
"""


def shorten_reason(reason: str) -> str:
    """Return a failure's reason as a property value. An exception's text can be huge, or not valid UTF-8."""
    text = reason[: MAX_REASON_CHARACTERS + 1].encode(errors="backslashreplace").decode()
    return text if len(text) <= MAX_REASON_CHARACTERS else f"{text[: MAX_REASON_CHARACTERS - 1]}…"


def is_dead_letter_topic(topic: TopicName) -> bool:
    return topic.name.endswith(TOPIC_SUFFIX)


def is_declared(name: str, properties: Mapping[str, str]) -> bool:
    """Return whether a topic's name or its own property makes it a dead-letter topic.

    Only this hides a topic from the consumers of a namespace. Otherwise a producer could hide any topic.
    """
    return name.endswith(TOPIC_SUFFIX) or properties.get(TOPIC_PROPERTY) == "true"


def are_selected(filters: Mapping[str, str]) -> bool:
    """Return whether the property filters of a namespace's consumer ask for dead-letter topics."""
    return filters.get(TOPIC_PROPERTY) == "true"


def default_topic(topic: TopicName, subscription: str) -> TopicName:
    """Return the default dead-letter topic, `<topic>-<subscription>-DLQ`, or raise InvalidName."""
    return TopicName(topic.tenant, topic.namespace, _default_name(topic, subscription))


def is_default_topic(candidate: TopicName, topic: TopicName, subscription: str) -> bool:
    return candidate.path == f"{topic.tenant}/{topic.namespace}/{_default_name(topic, subscription)}"


def list_default_names(topic: TopicName, subscription: str) -> tuple[str, str]:
    """Return the names of a subscription's default dead-letter topic and of Pulsar's retry topic."""
    return _default_name(topic, subscription), f"{topic.name}-{subscription}{RETRY_SUFFIX}"


def possible_sources(topic: TopicName) -> list[TopicName]:
    """Return each topic for which this can be the default dead-letter topic.

    Names can contain hyphens, so `orders-eu-billing-DLQ` can belong to `orders` or to `orders-eu`.
    """
    if not is_dead_letter_topic(topic):
        return []

    parts = topic.name.removesuffix(TOPIC_SUFFIX).split("-")
    names = ("-".join(parts[:count]) for count in range(1, len(parts)))
    return [TopicName(topic.tenant, topic.namespace, name) for name in names if name not in {"", ".", ".."}]


def states_origin(properties: Mapping[str, str]) -> bool:
    """Return whether a message claims to have failed on a topic, even if that name is invalid."""
    return ORIGINAL_TOPIC in properties or PULSAR_TOPIC in properties


def original_topic(properties: Mapping[str, str]) -> TopicName | None:
    """Return the topic on which a dead letter of the SDK or of a Pulsar client says that it failed."""
    # The dead letters of a migrated topic still name its partitions.
    name = properties.get(ORIGINAL_TOPIC) or re.sub(r"-partition-\d+\Z", "", properties.get(PULSAR_TOPIC, ""))
    with suppress(InvalidName, InvalidRange):
        if name.startswith(SEGMENT_SCHEME):
            return SegmentName.parse(name).topic
        if name:
            return TopicName.resolve(name.removeprefix("persistent://"))
    return None


def may_follow(topic: TopicName, origin: TopicName) -> bool:
    """Return whether a message of `topic` may lead its reader to the origin that it states.

    Any producer writes these properties, and the reader may have rights in other namespaces and tenants.
    """
    return (topic.tenant, topic.namespace) == (origin.tenant, origin.namespace)


def names_origin(properties: Mapping[str, str], topic: TopicName, subscription: str) -> bool:
    """Return whether a dead letter's properties allow that it failed on this subscription."""
    stated_topic = original_topic(properties)
    if stated_topic is None:
        return False
    if ORIGINAL_TOPIC in properties:
        return stated_topic == topic and properties.get(ORIGINAL_SUBSCRIPTION) == subscription

    # A Pulsar client may name its retry topic, and may leave out the subscription.
    is_same_topic = stated_topic.path in {topic.path, f"{topic.path}-{subscription}{RETRY_SUFFIX}"}
    return is_same_topic and properties.get(PULSAR_SUBSCRIPTION, subscription) == subscription


def original_entry(properties: Mapping[str, str]) -> EntryId | None:
    """Return an id within the batch of a dead letter's original. Its timestamp is 0 if it is unknown."""
    is_from_sdk = ORIGINAL_TOPIC in properties
    stated_id = properties.get(ORIGINAL_MESSAGE_ID if is_from_sdk else PULSAR_MESSAGE_ID, "")
    match = re.match(r"\(?([0-9]{1,16})[:,]([0-9]{1,19})", stated_id)
    if not match:
        return None

    # The SDK states a segment id and an offset. Pulsar's clients state a ledger id and an entry id.
    first, second = map(int, match.groups())
    if is_from_sdk:
        try:
            return EntryId.of(0, first, second)
        except EntryIdOverflow:
            return None
    # This server's ledger ids are timestamps, whereas Apache Pulsar's are too low to be. The flag for a part
    # of a batch is cleared, so that the id is that of the whole batch.
    return EntryId(first if first >= MIN_TIMESTAMP_US else 0, second & ~PART_BIT)


def original_id(properties: Mapping[str, str]) -> str | None:
    """Return the id that a dead letter states for its original. A copy that failed again keeps the first."""
    stated_id = properties.get(ORIGINAL_MESSAGE_ID if ORIGINAL_TOPIC in properties else PULSAR_MESSAGE_ID)
    return properties.get(REDRIVE_OF, stated_id)


def original_schema_version(properties: Mapping[str, str]) -> int | None:
    stated_version = properties.get(ORIGINAL_SCHEMA_VERSION, "")
    return int(stated_version) if re.fullmatch("[0-9]{1,9}", stated_version) else None


def redrive_subscription(topic: TopicName, subscription: str) -> str:
    """Return the name of the subscription that records which dead letters have been republished.

    Each original subscription needs its own, because several can share a dead-letter topic.
    """
    return REDRIVE_PREFIX + sha256(f"{topic}/{subscription}".encode()).hexdigest()[:16]


def select_handlers(subscriptions: Collection[str]) -> list[str]:
    """Return the subscriptions of a dead-letter topic whose acknowledgements mean that a letter was handled.

    In a shared topic, a redrive also acknowledges the dead letters of other subscriptions, just to pass them.
    Once that has happened, `REDRIVEN` exists, and counts instead of the redrives' own subscriptions.
    """
    if REDRIVEN not in subscriptions:
        return list(subscriptions)
    return [name for name in subscriptions if name == REDRIVEN or not records_redrives(name)]


def is_record(subscription: str) -> bool:
    """Return whether a subscription only records redrives or discards. Nothing waits in it."""
    return subscription.startswith(REDRIVE_PREFIX)


def records_redrives(subscription: str) -> bool:
    return subscription.startswith(REDRIVE_PREFIX) and subscription != DISCARDED


def _default_name(topic: TopicName, subscription: str) -> str:
    return f"{topic.name}-{subscription.replace('/', '_')}{TOPIC_SUFFIX}"
