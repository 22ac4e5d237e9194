"""A server that does the imports once and forks a new process for each request.

The tests start about a thousand nodes and workers, and imports are most of their start-up time. Without
arguments, the server loads only modules that read no settings. With `--product`, it also sets up Django and
loads the application. It then declines any request that changes a setting that was read while loading.

Requests arrive on standard input, which is a socket. A request is a 4-byte length with the output
descriptor attached, followed by a JSON object with `argv`, `environment` and `directory`. The response is
the 4-byte pid, or 0 to decline. The caller adopts the process (see `tests/support/warm_processes.py`).
"""

import gc
import importlib.util
import json
import os
import pkgutil
import runpy
import signal
import socket
import sys
import warnings
from typing import Any, NoReturn

import django
from celery.utils.imports import load_extension_class_names
from django.conf import settings
from django.db import connections
from django.urls import get_resolver

from tests.support.passwords import use_fast_hashing
from tests.support.values import non_null

LIBRARIES = (
    *("asgiref.sync", "celery", "celery.apps.beat", "celery.apps.worker", "celery.bin.celery"),
    *("celery.concurrency.thread", "channels.generic.websocket", "cryptography.x509", "django"),
    *("django.contrib.admin", "django.contrib.sessions.backends.db", "django.contrib.staticfiles.finders"),
    *("django.core.asgi", "django.db.backends.postgresql.base", "django.db.models", "django.forms"),
    *("django.template.backends.django", "django.urls", "django.utils.log", "django.views.generic"),
    *("email.mime.text", "httptools", "jwt", "kombu.transport.redis", "msgspec", "prometheus_client"),
    *("psycopg", "psycopg_pool", "redis.asyncio", "requests", "rest_framework.serializers", "sqlparse"),
    *("uvicorn.main", "uvicorn.protocols.http.httptools_impl", "uvloop", "whitenoise.middleware", "yaml"),
    *("channels_redis.pubsub", "environs", "httpx", "limits", "zoneinfo"),
    *("django.test", "jinja2", "numpy", "websockets.server"),
    *("celery.app.events", "celery.backends.base", "celery.events", "uvicorn.lifespan.on"),
)
PURE = ("scalable.domain", "scalable.wire")
SETTINGS_MODULE = "scalable.settings"
PRODUCT = ("scalable.asgi", "tasks.jobs")


class LoadedProduct:
    """The application, loaded with this process's environment but not started."""

    def __init__(self) -> None:
        self._loaded_with = _evaluate_settings()
        django.setup()
        for name in PRODUCT:
            importlib.import_module(name)
        get_resolver().check()  # Imports the views and compiles the routes.
        # Django caches each setting that is read. Only the connection handler keeps DATABASES.
        self._fixed = vars(settings).keys() - {"DATABASES"}

    def find_changes(self) -> dict[str, Any] | None:
        """Return the settings that the environment now changes, or None if they need a new import."""
        if os.environ.get("DJANGO_SETTINGS_MODULE") != SETTINGS_MODULE:
            return None
        try:
            wanted = _evaluate_settings()
        except Exception:  # The new process will report the error itself.
            return None
        changes = {name: value for name, value in wanted.items() if value != self._loaded_with.get(name)}
        return None if wanted.keys() != self._loaded_with.keys() or changes.keys() & self._fixed else changes


def _evaluate_settings() -> dict[str, Any]:
    spec = non_null(importlib.util.find_spec(SETTINGS_MODULE))
    module = importlib.util.module_from_spec(spec)
    non_null(spec.loader).exec_module(module)
    return {name: value for name, value in vars(module).items() if name.isupper() and name[0] != "_"}


def _change_settings(changes: dict[str, Any]) -> None:
    for name, value in changes.items():
        setattr(settings, name, value)
    if "DATABASES" in changes:
        del connections["default"]
        connections.settings = connections.configure_settings(settings.DATABASES)


def main() -> None:
    """Serve requests until the caller closes the socket."""
    gc.disable()
    _preload()
    product = LoadedProduct() if "--product" in sys.argv else None
    use_fast_hashing()
    gc.freeze()
    gc.enable()
    with socket.socket(fileno=os.dup(sys.stdin.fileno())) as starter:
        while request := _receive_request(starter):
            message, output = request
            os.environ.clear()
            os.environ.update(message["environment"])
            changes = product.find_changes() if product else {}
            pid = 0
            if changes is not None and (pid := _fork_orphan(starter)) == 0:
                starter.close()
                _change_settings(changes)
                _run_module(message, output)
            os.close(output)
            starter.sendall(pid.to_bytes(4, "big"))


def _preload() -> None:
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)
        for name in LIBRARIES:
            importlib.import_module(name)
    load_extension_class_names("celery.result_backends")  # It reads the metadata of every installed package.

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
    os.chdir(message["directory"])
    signal.signal(signal.SIGINT, signal.default_int_handler)
    sys.path[:1] = filter(None, [message["directory"], *os.environ.get("PYTHONPATH", "").split(os.pathsep)])
    module, *arguments = message["argv"]
    sys.argv = [module, *arguments]
    runpy.run_module(module, run_name="__main__", alter_sys=True)
    sys.exit(0)


if __name__ == "__main__":
    main()
