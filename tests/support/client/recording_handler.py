"""A handler for the `worker` command, which sleeps and leaves a record of each call."""

import os
import time


def handle(message):
    """Take the seconds from a value such as `17 0.5`, and append a line to the file HANDLER_LOG."""
    number, seconds = message.value.split()
    _record("started", message.key, number)
    time.sleep(float(seconds))
    _record("finished", message.key, number)


def _record(event, key, number):
    with open(os.environ["HANDLER_LOG"], "a") as log:  # noqa: PTH123
        log.write(f"{event} {os.getpid()} {key} {number}\n")
