"""The commands of the server wheel, which may run in an application's shell.

The application's import path can hide any of the server's packages, with its own `tasks.py`, its Django or
its copy of the client. This module is therefore outside those packages, and imports them late.
"""

import os
import sys


def run_server() -> None:
    _leave_application()
    from scalable.__main__ import main

    main()


def run_dev() -> None:
    _leave_application()
    from launch.dev import main

    main()


def _leave_application() -> None:
    os.environ.pop("DJANGO_SETTINGS_MODULE", None)
    os.environ["PYTHONSAFEPATH"] = "1"  # Child processes must not import from the working directory.
    if os.environ.pop("PYTHONPATH", None):
        os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:]])
