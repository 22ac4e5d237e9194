"""The `scalable-topics-server` command, which is `manage.py` for an installed server."""

import gc
import logging
import os
import sys

from django.core.management import execute_from_command_line
from django.db import OperationalError
from environs import EnvError

from scalable.management.commands import report_load
from scalable.utils import readiness

SERVICES = frozenset({"serve", "runserver", "worker", "beat", "replicate", "report_load"})


def main() -> None:
    command = sys.argv[1] if len(sys.argv) > 1 else ""
    if command in SERVICES and not {"-h", "--help"} & set(sys.argv):
        readiness.reset()

    if command == "report_load":  # Django would load the settings, which the reporter is not given.
        report_load.Command().run_from_argv(sys.argv)

    if command not in SERVICES:  # The pool logs each failed attempt, but one error is enough here.
        logging.getLogger("psycopg.pool").setLevel(logging.ERROR)
    os.environ.setdefault("DJANGO_SETTINGS_MODULE", "scalable.settings")

    try:
        execute_from_command_line(sys.argv)
    except EnvError as error:
        sys.exit(str(error))
    except OperationalError as error:
        if not str(error).startswith("Cannot connect"):
            raise
        sys.exit(f"{str(error).splitlines()[0]}. Check DATABASE_URL.")
    finally:
        gc.freeze()  # Otherwise Python scans all modules for garbage before it exits.


if __name__ == "__main__":
    main()
