"""A node whose links to its clients and to PostgreSQL can be delayed."""

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urlsplit

from launch.ports import HOST, free_port
from launch.processes.process import LaunchError
from launch.services import web_spec
from launch.tls import Tls
from tools.bench.harness import Bench
from tools.delaying_proxy import DelayingProxy
from tools.sandbox import LiveNode, token


@dataclass(frozen=True)
class DistantNode:
    """A node with TLS, and the proxies on its links. They add no delay until one is set.

    Attributes:
        node: Its URL leads through `client_link`.
        database_link: The node and the Celery worker both reach PostgreSQL through it.
    """

    node: LiveNode
    client_link: DelayingProxy
    database_link: DelayingProxy


@contextmanager
def start_distant_node(bench: Bench) -> Iterator[DistantNode]:
    """Start the node and a Celery worker, and make this process trust the node's certificate."""
    database = urlsplit(bench.database_url)
    if not database.hostname:
        raise LaunchError("this scenario reaches PostgreSQL over TCP", "unset DATABASE_URL")

    tls = _create_certificate(bench.directory)
    os.environ["SCALABLE_TLS_CA"] = str(tls.cert)
    node_port = free_port()

    with (
        DelayingProxy((HOST, node_port)) as client_link,
        DelayingProxy((database.hostname, database.port or 5432)) as database_link,
    ):
        credentials, separator, _ = database.netloc.rpartition("@")
        database_url = database._replace(netloc=f"{credentials}{separator}{HOST}:{database_link.port}")
        node_url = f"https://{HOST}:{client_link.port}"
        environment = {"DATABASE_URL": database_url.geturl(), "SCALABLE_NODE_URL": node_url}

        spec = web_spec(port=node_port, tls=tls, environment=bench.environment | environment)
        node = LiveNode(node_url, bench.processes.run(spec), token("admin"), token("system"))
        bench.processes.worker(concurrency=1, **environment)
        try:
            yield DistantNode(node, client_link, database_link)
        finally:
            bench.processes.stop()  # They need the database while they shut down.


@contextmanager
def delayed(link: DelayingProxy, round_trip_seconds: float) -> Iterator[None]:
    link.round_trip_seconds = round_trip_seconds
    try:
        yield
    finally:
        link.round_trip_seconds = 0


def _create_certificate(directory: Path) -> Tls:
    tls = Tls(cert=directory / "node.pem", key=directory / "node.key")
    command = [
        *("openssl", "req", "-x509", "-nodes", "-subj", "/CN=node"),
        *("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1"),
        *("-addext", f"subjectAltName=IP:{HOST}", "-keyout", str(tls.key), "-out", str(tls.cert)),
    ]
    try:
        subprocess.run(command, capture_output=True, check=True)
    except FileNotFoundError:
        raise LaunchError("this scenario needs the program `openssl`", "install OpenSSL") from None
    return tls
