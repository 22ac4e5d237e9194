"""Read a topic in the order of its entry ids."""

from dataclasses import dataclass, field

from scalable.db import prepared
from scalable.domain.commit_order import LogWindow
from scalable.domain.entries import EntryId
from scalable.services.messages import commit_order
from scalable.services.topics.lifecycle import TopicRecord
from scalable.wire.records.batch import decode_batch
from tests.support.values import non_null


@dataclass
class CommitOrderLog:
    """What a reader has seen. It fails if an id is not above all earlier ones."""

    topic: TopicRecord
    subscription: str | None = None
    window: LogWindow = field(default_factory=LogWindow)
    ids: list[EntryId] = field(default_factory=list)
    values: list[str] = field(default_factory=list)

    def catch_up(self, *, max_messages: int = 3) -> list[str]:
        """Read all visible messages, and return the values so far."""
        while True:
            logs, batches, _ = commit_order.read(
                name=self.topic.name,
                incarnation=self.topic.incarnation,
                segment_id=None,
                subscription=self.subscription,
                window=self.window,
                max_messages=max_messages,
            )
            for segment_id, stored, unread in batches:
                logs[segment_id] = logs[segment_id]._replace(offset=stored.base_offset + stored.count)
                if unread:
                    entry_id = EntryId.of(stored.timestamp_us, segment_id, stored.base_offset)
                    assert not self.ids or entry_id > self.ids[-1]
                    self.ids.append(entry_id)
                    records = dict(enumerate(decode_batch(stored.payload), start=stored.base_offset))
                    self.values += [
                        non_null(records[at].value).decode() for part in unread for at in range(*part)
                    ]
            self.window = self.window.advance(logs)
            if not batches and self.window.offsets.keys() <= logs.keys():
                return self.values


def set_clock_back(topic: TopicRecord) -> None:
    """Leave a topic's commit timestamps as if the database's clock had been an hour ahead until now."""
    prepared.execute(
        "SELECT segment_await_stamps(%(id)s), segment_save_stamp(%(id)s, now() + '1 hour')",
        {"id": topic.incarnation},
    )
