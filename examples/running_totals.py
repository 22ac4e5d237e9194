"""Add up each account's payments in memory. Start several with: python running_totals.py totals.db"""

import signal
import sqlite3
import sys
import threading
from contextlib import closing, suppress
from time import monotonic

from scalable.client import KeySet, Message, StreamConsumer

FLUSH_SECONDS = 1.0

CREATE = "CREATE TABLE IF NOT EXISTS totals (account TEXT PRIMARY KEY, cents INT, segment INT, position INT)"
LOAD = "SELECT cents, segment, position FROM totals WHERE account = ?"
# The condition keeps a process that was cut off from overwriting the total of its successor.
STORE = """
INSERT INTO totals VALUES (?, ?, ?, ?) ON CONFLICT (account) DO UPDATE
   SET cents = excluded.cents, segment = excluded.segment, position = excluded.position
 WHERE (excluded.segment, excluded.position) > (segment, position)
"""


class Totals:
    def __init__(self, database: sqlite3.Connection) -> None:
        self.database = database
        self.cache: dict[str | None, tuple[int, int, int]] = {}
        self.unsaved: list[Message] = []
        self.consumer = StreamConsumer(topic="payments", subscription="totals", on_revoked=self.on_revoked)

    def add(self, message: Message) -> None:
        account, position = message.key, (message.message_id.segment_id, message.message_id.offset)
        if account not in self.cache:  # Only now is the previous owner certain to have finished this key.
            self.cache[account] = self.database.execute(LOAD, [account]).fetchone() or (0, -1, -1)
        if position > self.cache[account][1:]:  # A key's positions rise, so anything else is a repeat.
            self.cache[account] = (self.cache[account][0] + int(message.value), *position)
        self.unsaved.append(message)

    def flush(self) -> None:
        """Store first, because an acknowledgement lets the next owner load the total."""
        with self.database:
            accounts = {message.key for message in self.unsaved}
            self.database.executemany(STORE, [(each, *self.cache[each]) for each in accounts])
        self.consumer.acknowledge_batch(self.unsaved)
        self.unsaved = []

    def on_revoked(self, keys: KeySet) -> None:
        if keys.is_lost:
            self.unsaved = [message for message in self.unsaved if message.key not in keys]
        else:
            self.flush()
        self.cache = {account: total for account, total in self.cache.items() if account not in keys}

    def run(self, stopping: threading.Event) -> None:
        with self.consumer:  # Closing revokes all keys, which flushes once more.
            while not stopping.is_set():
                flush_at = monotonic() + FLUSH_SECONDS
                with suppress(TimeoutError):
                    while (seconds := flush_at - monotonic()) > 0:
                        self.add(self.consumer.receive(timeout_seconds=seconds))
                self.flush()


def main() -> None:
    stopping = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stopping.set())
    with closing(sqlite3.connect(sys.argv[1], timeout=30)) as database:
        database.execute(CREATE)
        Totals(database).run(stopping)


if __name__ == "__main__":
    main()
