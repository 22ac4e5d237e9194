"""Parse and validate namespace, topic and segment names."""

import re
import unicodedata
from dataclasses import dataclass

from scalable.domain.errors import InvalidName
from scalable.domain.keyspace import HashRange

MAX_NAME_LENGTH = 255
FIELDS_WITH_SLASHES = frozenset({"subscription", "producer", "consumer"})
"""These names can contain slashes. Pulsar's clients and functions build them from topic names."""
TOPIC_SCHEME = "topic://"
SEGMENT_SCHEME = "segment://"
TENANT_PREFIX = "pulsar."
"""Starts the tenants of attached Pulsar clusters."""
_DESCRIPTOR = re.compile(r"(?P<hex>[0-9a-f]{4}-[0-9a-f]{4})-(?P<segment_id>0|[1-9][0-9]{0,17})")
_INVISIBLE = frozenset({"Cc", "Cs", "Zl", "Zp"})


def validate_part(value: str, field: str) -> str:
    """Return a valid name of the kind `field`, such as "topic" or "subscription", or raise InvalidName."""
    problem = _find_problem(value, field)
    if problem:
        raise InvalidName(field=field, value=value[:MAX_NAME_LENGTH], problem=problem)
    return value


def is_attached(tenant: str) -> bool:
    return tenant.startswith(TENANT_PREFIX)


def has_outer_spaces(value: str) -> bool:
    return value != value.strip()


def reject_outer_spaces(value: str, field: str) -> None:
    """Raise InvalidName for a new name that would look like another one. Existing names stay valid."""
    if has_outer_spaces(value):
        raise InvalidName(field=field, value=value, problem="it begins or ends with a space")


def _find_problem(value: str, field: str) -> str | None:
    if not 1 <= len(value) <= MAX_NAME_LENGTH:
        return f"it has {len(value)} characters"
    if "/" in value and field not in FIELDS_WITH_SLASHES:
        return "it contains '/'"
    if value in {".", ".."}:
        return "'.' and '..' are reserved"
    if not value.isprintable() and any(unicodedata.category(char) in _INVISIBLE for char in value):
        return "it contains a control character"
    return None


def _without_scheme(text: str, scheme: str, field: str) -> list[str]:
    if not text.startswith(scheme):
        raise InvalidName(
            field=field, value=text[:MAX_NAME_LENGTH], problem=f"it does not begin with {scheme}"
        )
    return text.removeprefix(scheme).split("/")


@dataclass(frozen=True, slots=True, order=True)
class NamespaceName:
    """A fully qualified namespace name. Raises InvalidName if a part is invalid.

    Attributes:
        tenant: The first part, such as `acme` in `acme/shop`.
        namespace: The second part, such as `shop`.
    """

    tenant: str
    namespace: str

    def __post_init__(self) -> None:
        validate_part(self.tenant, "tenant")
        validate_part(self.namespace, "namespace")

    def __str__(self) -> str:
        return self.path

    @property
    def path(self) -> str:
        """The name as `tenant/namespace`."""
        return f"{self.tenant}/{self.namespace}"

    @classmethod
    def parse(cls, text: str) -> NamespaceName:
        """Parse `tenant/namespace`, or raise InvalidName."""
        parts = text.split("/")
        if len(parts) != 2:
            raise InvalidName(field="namespace name", value=text, problem="expected tenant/namespace")
        return cls(*parts)


@dataclass(frozen=True, slots=True, order=True)
class TopicName:
    """A fully qualified topic name. Raises InvalidName if a part is invalid.

    Attributes:
        tenant: The first part, such as `acme` in `topic://acme/shop/orders`.
        namespace: The second part, such as `shop`.
        name: The last part, such as `orders`.
    """

    tenant: str
    namespace: str
    name: str

    def __post_init__(self) -> None:
        for field, value in (("tenant", self.tenant), ("namespace", self.namespace), ("topic", self.name)):
            validate_part(value, field)

    def __str__(self) -> str:
        return f"{TOPIC_SCHEME}{self.path}"

    @property
    def path(self) -> str:
        """The name as `tenant/namespace/name`, without the scheme."""
        return f"{self.tenant}/{self.namespace}/{self.name}"

    @classmethod
    def parse(cls, text: str) -> TopicName:
        """Parse `topic://tenant/namespace/name`, or raise InvalidName."""
        parts = _without_scheme(text, TOPIC_SCHEME, "topic name")
        if len(parts) != 3:
            raise InvalidName(
                field="topic name", value=text, problem="expected topic://tenant/namespace/name"
            )
        return cls(*parts)

    @classmethod
    def resolve(cls, topic: TopicName | str) -> TopicName:
        """Parse a full name, `tenant/namespace/name`, or a bare name in `public/default`.

        Raises:
            InvalidName: The name is missing or malformed.
        """
        if isinstance(topic, TopicName):
            return topic
        if not topic:
            raise InvalidName(
                field="topic", value="", problem='it is missing; pass one, as in topic="orders"'
            )
        if "/" not in topic:
            return cls("public", "default", topic)
        return cls.parse(topic if "://" in topic else TOPIC_SCHEME + topic)


SettingScope = TopicName | NamespaceName
"""What a setting or a replication rule applies to: one topic, or the topics of a namespace."""

SAMPLES_TOPIC = TopicName("system", "load", "samples")
"""The system topic to which nodes publish samples for the load pipeline."""


@dataclass(frozen=True, slots=True, order=True)
class SegmentName:
    """A fully qualified segment name."""

    topic: TopicName
    hash_range: HashRange
    segment_id: int

    def __str__(self) -> str:
        return f"{SEGMENT_SCHEME}{self.topic.path}/{self.descriptor}"

    @property
    def descriptor(self) -> str:
        """The last part of the name, such as `0000-7fff-1`."""
        return f"{self.hash_range.hex}-{self.segment_id}"

    @classmethod
    def parse(cls, text: str) -> SegmentName:
        """Parse `segment://tenant/namespace/name/0000-7fff-1`, or raise InvalidName or InvalidRange."""
        parts = _without_scheme(text, SEGMENT_SCHEME, "segment name")
        match = _DESCRIPTOR.fullmatch(parts[-1])
        if len(parts) != 4 or match is None:
            raise InvalidName(
                field="segment name",
                value=text,
                problem="expected segment://tenant/namespace/name/start-end-id",
            )
        return cls(TopicName(*parts[:3]), HashRange.parse_hex(match["hex"]), int(match["segment_id"]))


def segment_suffix(segment_id: int) -> str:
    """Return what Pulsar's V5 client adds to the name of its producer or consumer for one segment."""
    return f"-seg-{segment_id}"


def strip_segment_suffix(name: str) -> str:
    return re.sub(r"-seg-\d+\Z", "", name)
