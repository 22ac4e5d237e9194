"""The properties of topics."""

from collections.abc import Mapping
from typing import Annotated

from msgspec import Meta

from scalable.domain.errors import InvalidParameter
from scalable.domain.partitions import PARTITIONS_PROPERTY
from scalable.domain.subscriptions import dead_letters

MAX_PROPERTIES = 100
MAX_VALUE_LENGTH = 4096
MIGRATION_PROPERTY = "migratedFrom"
KEPT_PROPERTIES = (PARTITIONS_PROPERTY, dead_letters.TOPIC_PROPERTY)
"""The server and the workers set these, so a user who replaces the properties may not know of them."""
SERVER_PROPERTIES = (*KEPT_PROPERTIES, MIGRATION_PROPERTY)

PropertyKey = Annotated[str, Meta(min_length=1, max_length=255, pattern=r"^[^\x00]*$")]
PropertyValue = Annotated[str, Meta(max_length=MAX_VALUE_LENGTH, pattern=r"^[^\x00]*$")]
Properties = Annotated[dict[PropertyKey, PropertyValue], Meta(max_length=MAX_PROPERTIES)]


def merge_properties(properties: Mapping[str, str], added: Mapping[str, str]) -> Properties:
    merged = {**properties, **added}
    if len(merged) > MAX_PROPERTIES:
        problem = f"a topic can have at most {MAX_PROPERTIES}"
        raise InvalidParameter(parameter="properties", value=len(merged), problem=problem)
    return merged
