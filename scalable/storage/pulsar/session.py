"""This process's uploader and downloader, which start on first use."""

import atexit
import os
import threading

from scalable.domain.errors import PulsarNotConfigured, PulsarUnavailable
from scalable.storage.pulsar.cluster import Cluster
from scalable.storage.pulsar.downloader import Downloader
from scalable.storage.pulsar.uploader import Uploader

CLEANUP_SECONDS = 1.0
CLOSE_TIMEOUT_SECONDS = 2.0


class Session:
    def __init__(self) -> None:
        self._cluster = Cluster()
        self.uploader, self.downloader = Uploader(self._cluster), Downloader(self._cluster)
        self.slow_until = 0.0
        """Optional reads do not wait before this monotonic time, because one has timed out."""
        self._closing = threading.Event()
        self._thread = threading.Thread(target=self._clean_up, name="pulsar_cleanup", daemon=True)
        self._thread.start()

    def close(self, timeout_seconds: float) -> None:
        self._closing.set()
        self._thread.join(timeout_seconds)

    def _clean_up(self) -> None:
        while not self._closing.wait(CLEANUP_SECONDS):
            self.uploader.maintain()
            self.downloader.close_idle()
            self._cluster.close_retired()
        self.uploader.close()
        self.downloader.close()
        self._cluster.close()


_lock = threading.Lock()
_sessions: dict[int, Session] = {}
"""The sessions by process id, because threads do not survive a fork."""


def get_session() -> Session:
    """Raises PulsarUnavailable if this process lacks the settings, so that clients keep their messages."""
    with _lock:
        if (pid := os.getpid()) not in _sessions:
            try:
                _sessions[pid] = Session()
            except PulsarNotConfigured as error:
                raise PulsarUnavailable(problem=error.problem) from error
        return _sessions[pid]


def find_recent_problem() -> str | None:
    """Return why this process has recently failed to write or read a segment, unless that has recovered."""
    session = _sessions.get(os.getpid())
    return None if session is None else session.uploader.find_problem() or session.downloader.find_problem()


@atexit.register
def close_session(timeout_seconds: float = CLOSE_TIMEOUT_SECONDS) -> None:
    with _lock:
        session = _sessions.pop(os.getpid(), None)
    if session is not None:
        session.close(timeout_seconds)
