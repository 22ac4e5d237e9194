"""Tell a readiness probe that a process without a port has begun to work.

The sign is the file that SCALABLE_READY_FILE names. It stays during a later outage of a server, because
its purpose is to stop a bad rollout. The load reporter has no Django settings, so this is not one of them.
"""

import os
from pathlib import Path

VARIABLE = "SCALABLE_READY_FILE"


def reset() -> None:
    """Delete the file of an earlier run. A pod's volumes outlive its containers."""
    if path := os.environ.get(VARIABLE):
        # A process that cannot create the file must fail now, and not later on one of its threads.
        if not os.access(Path(path).parent, os.W_OK):
            raise SystemExit(f"{VARIABLE}={path} is not in a writable folder.")
        Path(path).unlink(missing_ok=True)


def announce() -> None:
    if path := os.environ.get(VARIABLE):
        Path(path).touch()
