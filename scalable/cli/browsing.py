"""Page through a topic's messages without a subscription."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from scalable.client.admin.results import BrowsedMessage, MessagePage
from scalable.wire.records.header import MAX_UNCOMPRESSED_BYTES

WHOLE_VALUE_BYTES = MAX_UNCOMPRESSED_BYTES
POLL_INTERVAL_SECONDS = 0.5
SKIPPED_WARNING = "Messages may be missing, because they are corrupt or were deleted during the scan."


class MessageReader:
    """Reads the pages of `fetch`, which is `Admin.browse_messages` with the topic and filters bound."""

    def __init__(self, fetch: Callable[..., MessagePage], *, warn: Callable[[str], None]) -> None:
        self._fetch, self._warn = fetch, warn
        self.tail_cursor: str | None = None
        """The end of the topic at the time of the first page."""

    def read(
        self, *, cursor: str | None = None, idle_seconds: float = 0, **options: Any
    ) -> Iterator[BrowsedMessage]:
        """Yield messages until the end is reached and none has arrived for `idle_seconds`."""
        deadline = time.monotonic() + idle_seconds
        while True:
            page = self._fetch(cursor=cursor, **options)
            cursor, self.tail_cursor = page["cursor"], self.tail_cursor or page["tailCursor"]
            if page["skipped"]:
                self._warn(SKIPPED_WARNING)
            yield from page["messages"]
            if page["messages"]:
                deadline = time.monotonic() + idle_seconds
            if not page["hasMore"]:
                if time.monotonic() >= deadline:
                    return
                time.sleep(POLL_INTERVAL_SECONDS)


def format_message(message: Mapping[str, Any]) -> str:
    """Format a message's JSON form as tab-separated position, key and value."""
    text = message["value"] if "value" in message else f"base64:{message['valueBase64']}"
    if message.get("truncated"):
        text += f"... ({message['sizeBytes']:,} bytes)"
    position = f"{message['segmentId']}:{message['offset']}"
    return f"{position}\t{message['key'] or '-'}\t{'(null)' if text is None else text}"
