"""A helper process that reads hashes from stdin and splits the segments that contain them.

Using a separate process keeps requests and polling from delaying the producers being measured.
"""

import subprocess
import sys
import time
from collections.abc import Sequence

from scalable.domain.names import TopicName

POLL_SECONDS = 0.02
WAIT_SECONDS = 60


class Splitter:
    """A blocking client for the helper process."""

    def __init__(self, topic: TopicName) -> None:
        argv = [sys.executable, "-m", "bench.splitter", str(topic)]
        self._process = subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def close(self) -> None:
        self._process.communicate()

    def split(self, hash16: int) -> None:
        """Split the segment that has this hash, and wait until the layout is committed."""
        if self._process.stdin is None or self._process.stdout is None:
            raise RuntimeError("the process has no pipes")
        self._process.stdin.write(f"{hash16}\n")
        self._process.stdin.flush()
        if not self._process.stdout.readline():
            raise RuntimeError("the splitter process exited unexpectedly")


def main(argv: Sequence[str]) -> None:
    import django

    django.setup()

    from scalable.domain.topics.operations import Phase
    from scalable.metadata.topics.operations import read
    from scalable.services.operations import requests as operation_requests
    from scalable.services.topics import lifecycle as topics

    name = TopicName.parse(argv[0])
    for line in sys.stdin:
        layout = topics.get_topic(name=name).layout
        segment = next(each for each in layout.active if each.hash_range.contains(int(line)))
        request = operation_requests.request_split(name=name, segment_id=segment.segment_id, actor="bench")
        deadline = time.monotonic() + WAIT_SECONDS
        while read(request.operation_id).phase not in (Phase.COMMITTED, Phase.NOTIFIED):
            if time.monotonic() > deadline:
                raise TimeoutError(f"split {request.operation_id} timed out after {WAIT_SECONDS} s")
            time.sleep(POLL_SECONDS)
        print("done", flush=True)


if __name__ == "__main__":
    main(sys.argv[1:])
