"""Worker identity for leases."""

import os
import socket
import threading


def runner_name() -> str:
    """Return `host:pid:thread`, which identifies this thread as a lease holder."""
    return f"{socket.gethostname()}:{os.getpid()}:{threading.get_ident()}"
