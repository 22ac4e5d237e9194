"""The properties that keep what a Pulsar message has and a record has not.

Any producer can write them, so a reader must cope with any value.
"""

from base64 import b64decode, b64encode
from collections.abc import Mapping
from contextlib import suppress

ENCRYPTION = "pulsar.encryption"
"""Marks the value as ciphertext, and has the metadata that Pulsar's clients need to decrypt it."""
ORDERING_KEY = "pulsar.orderingKey"
ORDERING_KEY_IS_BASE64 = "pulsar.orderingKeyIsBase64"
PARTITION_KEY = "pulsar.partitionKey"
"""The key of a message whose ordering key has become the record's key."""
KEY_IS_BASE64 = "pulsar.keyIsBase64"
KEY_NAMES = frozenset({ORDERING_KEY, ORDERING_KEY_IS_BASE64, PARTITION_KEY, KEY_IS_BASE64})
NAMES = KEY_NAMES | {ENCRYPTION}


def join_keys(partition_key: str | None, ordering_key: bytes) -> tuple[str, dict[str, str]]:
    """Return the key and properties for a message with an ordering key. That key decides its order."""
    properties = {} if partition_key is None else {PARTITION_KEY: partition_key}
    try:
        key = ordering_key.decode()
    except UnicodeDecodeError:
        key = b64encode(ordering_key).decode()
        properties[ORDERING_KEY_IS_BASE64] = "true"
    return key, {ORDERING_KEY: key, **properties}


def split_keys(key: str | None, properties: Mapping[str, str]) -> tuple[str | None, bytes]:
    """Return the partition key and the ordering key of a record with the property ORDERING_KEY."""
    text = properties[ORDERING_KEY]
    partition_key = properties.get(PARTITION_KEY, None if key == text else key)
    if ORDERING_KEY_IS_BASE64 in properties:
        with suppress(ValueError):
            return partition_key, b64decode(text)
    return partition_key, text.encode()
