"""The `manage.py` of an application with an outbox in APP_DATABASE_URL. It adds `write` and `die`."""

import os
import random
import signal
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest.mock import patch

import django
from django.conf import settings
from django.core.management import execute_from_command_line
from django.db import connection, transaction
from psycopg.conninfo import conninfo_to_dict

from scalable import outbox
from scalable.client import Transaction

WRITERS = 20
KEYS = 40
COUNT_UP = "INSERT INTO counter VALUES (%s, 1) ON CONFLICT (key) DO UPDATE SET n = counter.n + 1 RETURNING n"


def write(seed: int, stopping: threading.Event) -> None:
    """Count up a key's row and publish its number. A rollback publishes -1, and frees the number again."""
    chance = random.Random(seed)
    while not stopping.wait(chance.uniform(0, 0.2)):
        key, rolls_back = str(chance.randrange(KEYS)), chance.random() < 0.25
        with transaction.atomic(), connection.cursor() as cursor:
            cursor.execute(COUNT_UP, [key])
            outbox.publish("orders", key, str(-1 if rolls_back else cursor.fetchone()[0]))
            stopping.wait(chance.choice([0, 0, 0.5]))  # Later ids commit meanwhile.
            transaction.set_rollback(rolls_back)


def write_until_input_ends() -> None:
    stopping = threading.Event()
    with ThreadPoolExecutor(WRITERS) as pool:
        writers = [pool.submit(write, seed, stopping) for seed in range(WRITERS)]
        sys.stdin.read()
        stopping.set()
    for writer in writers:
        writer.result()


def drain_and_die(*, after_commit: bool) -> None:
    """Kill this process just before or after it commits its first batch on the server."""

    def die(batch: Transaction, *_: object) -> None:
        if after_commit:
            batch.commit()
        signal.raise_signal(signal.SIGKILL)

    with patch.object(Transaction, "__exit__", die):
        outbox.drain()


if __name__ == "__main__":
    url = os.environ["APP_DATABASE_URL"]
    options: dict[str, Any] = conninfo_to_dict(url, application_name=sys.argv[1])
    if pool_size := os.environ.get("APP_POOL_SIZE"):
        options["pool"] = {"min_size": int(pool_size)}
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": options.pop("dbname"), "OPTIONS": options}
    settings.configure(INSTALLED_APPS=["scalable.outbox"], DATABASES={"default": database})
    if sys.argv[1] == "write":
        django.setup()
        write_until_input_ends()
    elif sys.argv[1] == "die":
        django.setup()
        drain_and_die(after_commit=sys.argv[2] == "after")
    else:
        execute_from_command_line()
