"""Topics in `public/default` that the role `support` may inspect."""

from collections.abc import Iterator, Sequence
from typing import Any
from urllib.parse import urlencode

from scalable.db import prepared
from tests.support.rest.changes import apply, change
from tests.support.rest.client import NAMESPACE, Rest


def make_inspected(topic: str, fields: Sequence[str] | None = None, *, segments: int = 1) -> None:
    changes = [
        change(topic, "topic", {"segments": segments}),
        change("", "grant", ["inspect"], role="support"),
    ]
    apply(*changes, *([change(topic, "visibleFields", list(fields))] if fields else []))


def publish(topic: str, *messages: dict[str, Any]) -> None:
    response = Rest().call("POST", f"{NAMESPACE}/{topic}/messages", messages)
    assert response.status_code == 200, response.content


def move_new_batches(*, to_second: int) -> None:
    """Move the batches of the last hour into one second of 2020. They keep their order."""
    prepared.execute(
        """
        UPDATE segment_batch AS batch
        SET appended_at = to_timestamp(1600000000 + %s) + new.place * interval '3 milliseconds'
        FROM (
            SELECT log_id, base_offset, row_number() OVER (ORDER BY appended_at, log_id, base_offset) AS place
            FROM segment_batch WHERE appended_at > now() - interval '1 hour'
        ) AS new
        WHERE (batch.log_id, batch.base_offset) = (new.log_id, new.base_offset) RETURNING 1
        """,
        [to_second],
    )


def masked_path(topic: str, **query: object) -> str:
    return f"{NAMESPACE}/{topic}/maskedMessages?{urlencode(query, doseq=True)}"


def read_pages(topic: str, role: str = "support", **query: object) -> Iterator[Any]:
    while True:
        page = Rest(role).json(masked_path(topic, **query))
        yield page
        if not page["hasMore"]:
            return
        query["cursor"] = page["cursor"]


def read_values(topic: str, role: str = "support", **query: object) -> list[str]:
    return [message["value"] for page in read_pages(topic, role, **query) for message in page["messages"]]
