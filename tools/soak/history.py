"""Start the soak test on an old topic, and send its connected consumers back into its history.

The subscriptions start at the end, and retention keeps everything until they have been rewound. The replayed
messages then arrive for the first time, so they are verified like any others while retention prunes the rest.
"""

import multiprocessing
import os
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from typing import Literal

import django

from launch.instance import Instance
from scalable.client import Admin, Checkpoint
from tools.soak.journal import Entry, EntryKind
from tools.soak.plan import TOPIC, Role, SoakPlan
from tools.soak.verification import MessageKey, merged

REPLAYED_SEGMENTS = 150
"""Each generation of segments waits for a round of acknowledgements, so thousands would outlast the run."""
UNEXPECTED_NUMBER = 1_000_000
"""The number of each message before the seek's target. An ordered delivery of one counts as reordered."""
NOT_REWOUND = (Role.CHECKPOINT, Role.EXCLUSIVE)
"""These start at the seek's target. A checkpoint consumer keeps its own position, and Apache's client
discards what it has acknowledged cumulatively, unless it has made the seek itself."""


class History:
    """The segments that the topic has before the clients start, if any, and the `messages` to replay."""

    def __init__(self, plan: SoakPlan, instance: Instance, admin: Admin) -> None:
        self._plan, self._instance, self._admin = plan, instance, admin
        self.messages: set[MessageKey] = set()
        self.rewound_roles = [
            role for role in plan.subscriptions if plan.segments and role not in NOT_REWOUND
        ]
        self._target = Checkpoint(0, {})
        self._rewound_below: Mapping[int, int] = {}

    def create(self) -> None:
        self._admin.set_retention(TOPIC, -1)
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
            extend = partial(_extend, self._instance.environment)
            process.submit(extend, self._plan.segments - REPLAYED_SEGMENTS, is_replayed=False).result()
            self._target = self._read_end()
            self.messages = process.submit(extend, self._plan.segments, is_replayed=True).result()

    def start_of(self, role: Role) -> Literal["latest"] | Checkpoint:
        return self._target if self._plan.segments and role in NOT_REWOUND else "latest"

    def rewind(self) -> None:
        for role in self.rewound_roles:
            self._admin.seek(TOPIC, role, self._target)
        self._rewound_below = self._read_end().positions
        self._admin.set_retention(TOPIC, self._plan.retention_seconds)

    def _read_end(self) -> Checkpoint:
        return self._admin.get_checkpoint_at(TOPIC, time.time_ns() // 1_000_000 + 1)

    def count_pruned(self) -> int:
        retained = self._admin.get_topic(TOPIC)["segments"]
        return sum(str(segment_id) not in retained for segment_id in range(self._plan.segments))

    def drop_repeats(self, role: Role, journals: Sequence[Sequence[Entry]]) -> Sequence[Sequence[Entry]]:
        """Keep only the first delivery of each live message that an SDK subscription's seek repeats."""
        return [list(self._drop_repeats(merged(journals)))] if role in self.rewound_roles else journals

    def _drop_repeats(self, lines: Sequence[Entry]) -> Iterator[Entry]:
        seen: set[tuple[int, int]] = set()
        for line in lines:
            if line.kind is EntryKind.RECEIVED:
                key, number, segment_id, offset = line.data
                if (segment_id, offset) in seen:
                    continue
                if offset < self._rewound_below.get(segment_id, 0) and (key, number) not in self.messages:
                    seen.add((segment_id, offset))
            yield line


def _extend(environment: Mapping[str, str], segments: int, *, is_replayed: bool) -> set[MessageKey]:
    os.environ.update(environment)
    django.setup()
    from tools.old_topic import add_history  # It needs `django.setup`.

    messages: set[MessageKey] = set()

    def make_value(key: str, number: int) -> bytes:
        messages.add((key, number))
        return f"{key}:{number if is_replayed else UNEXPECTED_NUMBER}".encode()

    add_history(TOPIC, segments=segments, make_value=make_value)
    return messages
