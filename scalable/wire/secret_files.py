"""Advice on the permissions of a file that holds a token or a key."""

import os
import shlex
import stat
import sys
from pathlib import Path


def describe_exposure(path: Path) -> str | None:
    """Return a warning if other users can access the file, and this user can prevent that.

    Nobody can change a Secret that Kubernetes has mounted, because its volume is read-only.
    """
    if sys.platform == "win32":  # Its access control lists do not show in a file's mode.
        return None

    status = path.stat()
    is_exposed = stat.S_ISREG(status.st_mode) and status.st_mode & (stat.S_IRWXG | stat.S_IRWXO)
    if not is_exposed:
        return None

    is_read_only = os.statvfs(path).f_flag & os.ST_RDONLY
    if is_read_only or os.geteuid() not in (status.st_uid, 0):
        return None
    return f"Other users can access the secret in {path}. Run: chmod 600 {shlex.quote(str(path))}"
