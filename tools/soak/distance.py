"""Put the latency of a network between a soak test's clients and its nodes."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from launch.addresses import LOCAL_ONLY, Addresses
from launch.ports import HOST, free_port
from tools.delaying_proxy import DelayingProxy


@contextmanager
def delayed_links(*, nodes: int, round_trip_seconds: float) -> Iterator[tuple[int, Addresses]]:
    """Run a proxy for each node, unless there is no delay. Yield the first node's port, and the addresses.

    The nodes advertise the proxies, so a client that follows a redirect or an assignment is delayed too.
    """
    if not round_trip_seconds:
        yield free_port(), LOCAL_ONLY
        return

    ports = _find_consecutive_ports(nodes)  # An instance with public URLs numbers its nodes' ports.
    with ExitStack() as stack:
        proxies = [
            stack.enter_context(DelayingProxy((HOST, port), round_trip_seconds=round_trip_seconds))
            for port in ports
        ]
        yield ports[0], Addresses(urls=tuple(f"http://{HOST}:{proxy.port}" for proxy in proxies))


def _find_consecutive_ports(count: int) -> range:
    while True:
        first = free_port()
        ports = range(first, first + count)
        if all(free_port(port) == port for port in ports[1:]):
            return ports
