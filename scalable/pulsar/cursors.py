"""Calls for a subscription's cursor in one segment of a scalable topic. They need a Pulsar superuser.

Every function raises PulsarUnavailable or PulsarRefused, and is safe to repeat.
"""

from http import HTTPStatus

from scalable.domain.names import SegmentName
from scalable.pulsar.admin import PulsarAdmin
from scalable.pulsar.scalable_topics import encode_subscription, topic_path


def may_change_cursors(admin: PulsarAdmin, segment: SegmentName, subscription: str) -> bool:
    """Return whether the token is a Pulsar superuser's, without changing anything."""
    denials = (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN)
    path = f"{_cursor_path(segment, subscription)}/backlog"
    return admin.request("GET", path, allow=(*denials, HTTPStatus.NOT_FOUND)).status_code not in denials


def create_cursor(admin: PulsarAdmin, segment: SegmentName, subscription: str) -> None:
    """Start at the segment's earliest message. A cursor that exists stays where it is."""
    admin.request("PUT", _cursor_path(segment, subscription))


def _cursor_path(segment: SegmentName, subscription: str) -> str:
    topic = topic_path(segment.topic).removeprefix("scalable/")
    return f"segments/{topic}/{segment.descriptor}/subscription/{encode_subscription(subscription)}"
