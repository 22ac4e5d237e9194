"""Two Valkey servers behind one address, as a managed service provides them."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import redis

from launch.embedded.service import get_or_create_secret
from launch.embedded.valkey import embedded_valkey, valkey_url
from launch.ports import HOST, free_port
from scalable.utils.files import write_private_file
from tests.support.processes import Sandbox
from tests.support.waiting import wait_until
from tools.delaying_proxy import DelayingProxy


class ValkeyPair:
    """`old` starts as the primary, and `new` as its replica. Like a DNS name, `url` moves no connection."""

    def __init__(self, url: str, address: DelayingProxy, old: redis.Redis, new: redis.Redis) -> None:
        self.url, self._address = url, address
        self.old: Any = old
        self.new: Any = new

        self._address.target = _locate(old)
        self.new.replicaof(*_locate(old))
        wait_until(lambda: self.new.info("replication")["master_link_status"] == "up", "the replica")

    def swap_roles(self) -> None:
        """Promote the replica. The old primary becomes its replica, and keeps its connections."""
        self.old.set("caught-up", "")
        wait_until(lambda: self.new.exists("caught-up"), "the replica")
        self.new.replicaof("NO", "ONE")
        self.old.replicaof(*_locate(self.new))

    def move_address(self) -> None:
        self._address.target = _locate(self.new)


def _locate(client: redis.Redis) -> tuple[str, int]:
    return HOST, client.get_connection_kwargs()["port"]


@contextmanager
def running_valkey_pair(sandbox: Sandbox, directory: Path) -> Iterator[ValkeyPair]:
    password = get_or_create_secret(directory / "password")
    with ExitStack() as stack:
        clients = []
        for name in ("old", "new"):
            write_private_file(directory / name / "password", password)
            service = embedded_valkey(directory=directory / name, port=free_port(), durable=False)
            stack.callback(sandbox.run(service.spec).stop)

            client = stack.enter_context(redis.Redis.from_url(service.url))
            client.config_set("primaryauth", password, "repl-diskless-sync-delay", "0")
            clients.append(client)

        address = stack.enter_context(DelayingProxy())
        yield ValkeyPair(valkey_url(directory=directory, port=address.port), address, *clients)
