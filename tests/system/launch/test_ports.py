"""A chosen port stays available until its server starts."""

import socket
import sys
from pathlib import Path

import pytest

from launch.embedded import embedded_valkey
from launch.ports import HOST, PortReservations, free_port
from launch.processes.logs import RotatingLog
from launch.processes.process import LaunchError, ManagedProcess

pytestmark = pytest.mark.core

linux_only = pytest.mark.skipif(sys.platform != "linux", reason="Only Linux can hold a port for a server.")


def automatic_ports() -> set[int]:
    """Return the ports that the kernel gives to 100,000 sockets: almost all those that it may choose."""
    ports = set()
    for _ in range(100_000):
        with socket.socket() as probe:
            probe.bind((HOST, 0))
            ports.add(probe.getsockname()[1])
    return ports


@linux_only
@pytest.mark.nightly
def test_chosen_ports_are_not_given_to_other_sockets(request: pytest.FixtureRequest) -> None:
    reservations = PortReservations(HOST)
    request.addfinalizer(reservations.release)
    chosen = {free_port(), free_port(), reservations.reserve_free(0), reservations.reserve_free(0)}
    assert not chosen & automatic_ports()
    for port in chosen:
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection((HOST, port))
        with socket.create_server((HOST, port)), socket.create_connection((HOST, port)):
            assert free_port(port) != port


@pytest.mark.expected_errors("Address already in use")
def test_embedded_server_fails_rather_than_change_its_port(tmp_path: Path) -> None:
    """Clients that already have the URL would otherwise reach the program that took the port."""
    with socket.create_server((HOST, 0)) as other:
        service = embedded_valkey(directory=tmp_path / "valkey", port=other.getsockname()[1])
        log = RotatingLog(tmp_path / "valkey.log", name="valkey")
        with (
            pytest.raises(LaunchError, match="valkey exited") as raised,
            ManagedProcess(service.spec, log=log),
        ):
            pass
    assert "Address already in use" in raised.value.hint
