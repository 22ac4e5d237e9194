"""A server that imports the libraries once and forks a process for each request.

The tests start about a thousand nodes and workers, and imports dominate their start-up time. The server
preloads only modules that do not read settings or environment variables.

Requests arrive on standard input, which is a socket. A request is a 4-byte length with the output
descriptor attached, followed by a JSON object with `argv`, `environment` and `directory`. The response is
the 4-byte pid. The caller adopts the process (see `tests/support/warm_processes.py`).
"""

import gc
import importlib
import json
import os
import pkgutil
import runpy
import signal
import socket
import sys
import warnings
from typing import Any, NoReturn

from tests.support.passwords import use_fast_hashing

LIBRARIES = (
    *("asgiref.sync", "celery", "celery.apps.beat", "celery.apps.worker", "celery.bin.celery"),
    *("celery.concurrency.thread", "channels.generic.websocket", "cryptography.x509", "django"),
    *("django.contrib.admin", "django.contrib.sessions.backends.db", "django.contrib.staticfiles.finders"),
    *("django.core.asgi", "django.db.backends.postgresql.base", "django.db.models", "django.forms"),
    *("django.template.backends.django", "django.urls", "django.utils.log", "django.views.generic"),
    *("email.mime.text", "httptools", "jwt", "kombu.transport.redis", "msgspec", "prometheus_client"),
    *("psycopg", "psycopg_pool", "redis.asyncio", "requests", "rest_framework.serializers", "sqlparse"),
    *("uvicorn.main", "uvicorn.protocols.http.httptools_impl", "uvloop", "whitenoise.middleware", "yaml"),
    *("channels_redis.pubsub", "environs", "httpx", "limits", "zoneinfo", "zstandard"),
    *("django.test", "jinja2", "numpy", "valkey", "websockets.server"),
)
PURE = ("scalable.domain", "scalable.wire")


def main() -> None:
    """Serve requests until the caller closes the socket."""
    _preload()
    use_fast_hashing()
    gc.collect()
    gc.freeze()
    with socket.socket(fileno=os.dup(sys.stdin.fileno())) as starter:
        while request := _receive_request(starter):
            message, output = request
            if pid := _fork_orphan(starter):
                os.close(output)
                starter.sendall(pid.to_bytes(4, "big"))
                continue
            starter.close()
            _run_module(message, output)


def _preload() -> None:
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)
        for name in LIBRARIES:
            importlib.import_module(name)
    for name in PURE:
        package = importlib.import_module(name)
        for found in pkgutil.walk_packages(package.__path__, f"{name}."):
            importlib.import_module(found.name)


def _receive_request(starter: socket.socket) -> tuple[Any, int] | None:
    head, descriptors, _, _ = socket.recv_fds(starter, 4, 1)
    if not head:
        return None
    size, body = int.from_bytes(head, "big"), b""
    while len(body) < size:
        more = starter.recv(size - len(body))
        if not more:
            return None
        body += more
    return json.loads(body), descriptors[0]


def _fork_orphan(starter: socket.socket) -> int:
    """Fork twice to orphan the new process. Return its pid, or 0 inside it."""
    reader, writer = os.pipe()
    if (intermediate := os.fork()) == 0:
        if (pid := os.fork()) == 0:
            os.close(reader)
            os.close(writer)
            return 0
        os.write(writer, pid.to_bytes(4, "big"))
        os._exit(0)
    os.close(writer)
    pid = int.from_bytes(os.read(reader, 4), "big")
    os.close(reader)
    os.waitpid(intermediate, 0)
    return pid


def _run_module(message: Any, output: int) -> NoReturn:
    os.setsid()
    devnull = os.open(os.devnull, os.O_RDONLY)
    for descriptor, standard in ((devnull, 0), (output, 1), (output, 2)):
        os.dup2(descriptor, standard)
    os.closerange(3, max(devnull, output) + 1)
    os.environ.clear()
    os.environ.update(message["environment"])
    os.chdir(message["directory"])
    signal.signal(signal.SIGINT, signal.default_int_handler)
    sys.path[:1] = filter(None, [message["directory"], *os.environ.get("PYTHONPATH", "").split(os.pathsep)])
    module, *arguments = message["argv"]
    sys.argv = [module, *arguments]
    runpy.run_module(module, run_name="__main__", alter_sys=True)
    sys.exit(0)


if __name__ == "__main__":
    main()
