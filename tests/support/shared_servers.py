"""Pass a test's node and worker on to the next test in its file, which gets new namespaces instead."""

from collections.abc import Callable, Iterator
from typing import TypeVar, cast

import pytest

from launch.processes.process import ManagedProcess
from tests.support.processes import LiveNode, ProcessFactory

Server = TypeVar("Server", LiveNode, ManagedProcess)
SHARED_FIXTURES = ("live_node", "celery_worker_process")
UNSHARED_MARKERS = ("fresh_servers", "skip", "skipif")


def can_share(item: pytest.Item) -> bool:
    """Return whether a test needs only an ordinary node and worker. A shared node would join any other."""
    if not isinstance(item, pytest.Function) or not item.nodeid.startswith("tests/integration/"):
        return False
    info = item._fixtureinfo  # Pytest has no public way to tell who asked for a fixture.
    others = (
        found[-1].argnames for name, found in info.name2fixturedefs.items() if name not in SHARED_FIXTURES
    )
    return (
        not any(map(item.get_closest_marker, UNSHARED_MARKERS))
        and "live_node" in item.fixturenames
        and all("processes" not in names for names in (info.argnames, *others))
    )


class SharedServers:
    """The servers that outlive a test, by fixture name."""

    def __init__(self) -> None:
        self._waiting: dict[str, LiveNode | ManagedProcess] = {}
        self._wanted: list[str] = []

    @property
    def running(self) -> bool:
        return bool(self._waiting)

    def end_test(self, item: pytest.Item, following: pytest.Item | None, *, failed: bool) -> None:
        """Choose the servers to keep. Call this before the test's fixtures are torn down."""
        self._stop()  # The test may have ended before it asked for its servers.
        self._wanted = []
        if failed or not isinstance(following, pytest.Function) or following.path != item.path:
            return
        if can_share(item) and can_share(following):
            self._wanted = following.fixturenames

    def hand_over(self) -> bool:
        """Return whether the next test gets this test's node. A worker is not kept without it."""
        if "live_node" not in self._waiting:
            self._stop()
        return self.running

    def _stop(self) -> None:
        while self._waiting:
            _process_of(self._waiting.popitem()[1]).stop()

    def provide(self, name: str, factory: ProcessFactory, start: Callable[[], Server]) -> Iterator[Server]:
        """Implement the fixture `name`, with the previous test's server if there is one."""
        if name in self._waiting:
            server = cast("Server", self._waiting.pop(name))
            factory.processes.append(_process_of(server))
        else:
            server = start()
        yield server
        if name in self._wanted and _process_of(server).returncode is None:
            factory.processes.remove(_process_of(server))
            self._waiting[name] = server


def _process_of(server: LiveNode | ManagedProcess) -> ManagedProcess:
    return server.process if isinstance(server, LiveNode) else server


def renew_namespaces() -> None:
    """Replace all tenants and namespaces with an empty `public/default`, as an operator would."""
    # These modules need Django to be set up.
    from scalable.models import Namespace, Tenant, TopicTombstone
    from scalable.services.access import tenants
    from scalable.services.topics import namespaces

    for tenant, name in Namespace.objects.exclude(tenant="system").values_list("tenant", "name"):
        while not namespaces.delete_namespace(tenant=tenant, namespace=name, force=True, actor="test"):
            pass
    for tenant in Tenant.objects.exclude(name="system").values_list("name", flat=True):
        tenants.delete_tenant(tenant=tenant, actor="test")
    TopicTombstone.objects.all().delete()
    tenants.create_tenant(tenant="public")
    namespaces.create_namespace(tenant="public", namespace="default")
