"""TLS, mutual TLS and certificate validation at startup."""

import asyncio
import datetime
import os
import shutil
import ssl
import subprocess
import sys
from contextlib import suppress
from io import BytesIO
from pathlib import Path
from urllib.parse import quote

import httpx
import pytest
from cryptography import x509
from pytest_django.fixtures import Settings
from rest_framework.request import Request
from websockets.asyncio.client import connect
from websockets.exceptions import InvalidStatus
from websockets.typing import Origin

from launch import commands
from launch.addresses import LOCAL_ONLY
from launch.ports import free_port
from launch.processes.process import LaunchError
from launch.services import is_healthy, web_spec
from launch.tls import Tls
from scalable.api.core.authentication import CERTIFICATE_KEY, CertificateAuthentication
from scalable.api.core.request import NodeRequest
from scalable.client import Admin, AsyncProducer, AsyncStreamConsumer
from scalable.client.nodes import ConnectionLost
from scalable.domain.errors import PeerInvalid, Unauthenticated
from scalable.domain.identity import MappingKind
from scalable.domain.names import NamespaceName
from scalable.node.forwarding import forward_to_leader
from scalable.pulsar.admin import PulsarAdmin
from scalable.pulsar.client import PulsarConfig
from scalable.pulsar.protocol import commands as binary
from scalable.services.access import mappings
from scalable.services.access.identity import read_certificate
from scalable.services.replication.remote import PeerConnection, RemotePeer
from scalable.spark.options import source_options
from scalable.spark.source import TopicReader
from scalable.wire.transport import client_context, environment_context
from tests.support.binary import RawClient
from tests.support.certificates import LOCAL, Authority, Issued, mount_secret
from tests.support.waiting import wait_until
from tools.sandbox import LiveNode, ProcessFactory, token

pytestmark = pytest.mark.slow

ORDERS = "topic://public/default/orders"


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    return Authority(tmp_path, "authority")


def start(processes: ProcessFactory, environment: dict[str, str], tls: Tls) -> str:
    """Start a node with TLS and return its URL."""
    tls.check()
    port = free_port()
    processes.run(web_spec(port=port, environment=environment, tls=tls))
    return LOCAL_ONLY.local_url(port, tls)


async def test_clients_verify_node_certificate(
    processes: ProcessFactory,
    service_environment: dict[str, str],
    authority: Authority,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    node = authority.issue("node", *LOCAL)
    url = start(processes, service_environment, Tls(node.cert, node.key))
    assert url.startswith("https://127.0.0.1:")
    with Admin(url, token("admin")) as without_ca, pytest.raises(ConnectionLost, match="CERTIFICATE_VERIFY"):
        without_ca.create_topic(ORDERS)
    monkeypatch.setenv("SCALABLE_TLS_CA", str(authority.file))
    with Admin(url, token("admin")) as admin:
        admin.create_topic(ORDERS)
        async with AsyncProducer(url, ORDERS, token=token("admin")) as producer:
            await producer.send("key", b"value")
        assert admin.get_topic(ORDERS)["epoch"] == 0
    assert TopicReader(source_options({"url": url, "topic": ORDERS, "token": token("admin")})).partitions()
    context = client_context(ca_file=str(authority.file))
    async with httpx.AsyncClient(verify=context, trust_env=False, timeout=25) as client:
        login = await client.get(f"{url}/login")
    assert login.headers["Strict-Transport-Security"] == "max-age=31536000"
    assert "Secure" in login.headers["Set-Cookie"]


async def test_mutual_tls_requires_trusted_client_certificate(
    processes: ProcessFactory, service_environment: dict[str, str], authority: Authority, tmp_path: Path
) -> None:
    node, client = authority.issue("node", *LOCAL), authority.issue("client")
    foreign = Authority(tmp_path, "untrusted").issue("client")
    url = start(processes, service_environment, Tls(node.cert, node.key, authority.file))

    async def get_status(certificate: Issued | None) -> int:
        files = {"cert_file": str(certificate.cert), "key_file": str(certificate.key)} if certificate else {}
        context = client_context(ca_file=str(authority.file), **files)
        async with httpx.AsyncClient(verify=context, trust_env=False, timeout=25) as session:
            return (await session.get(f"{url}/livez")).status_code

    assert await get_status(client) == 200
    for certificate in (None, foreign):
        with pytest.raises((httpx.TransportError, ssl.SSLError)):
            await get_status(certificate)

    def check_as_peer(*files: Path) -> None:
        connection = PeerConnection(url, token("admin"), *(file.read_text() for file in files))
        RemotePeer("west", connection).check_scope(NamespaceName("public", "default"))

    await asyncio.to_thread(check_as_peer, authority.file, client.cert, client.key)
    for incomplete in ([], [authority.file]):
        with pytest.raises(PeerInvalid, match="request failed"):
            await asyncio.to_thread(check_as_peer, *incomplete)


@pytest.mark.nightly
@pytest.mark.parametrize("encrypted", [True, False])
async def test_rejected_websocket_logs_no_error(
    processes: ProcessFactory, service_environment: dict[str, str], authority: Authority, encrypted: bool
) -> None:
    node = authority.issue("node", *LOCAL)
    tls = Tls(node.cert, node.key) if encrypted else None
    port = free_port()
    process = processes.run(web_spec(port=port, environment=service_environment, tls=tls))
    url = f"{LOCAL_ONLY.local_url(port, tls)}/ws/v2/scalable/lookup/public/default/orders".replace(
        "http", "ws", 1
    )
    context = client_context(ca_file=str(authority.file)) if encrypted else None
    for _ in range(5):
        with pytest.raises(InvalidStatus) as caught:
            await connect(url, ssl=context, proxy=None)
        assert caught.value.response.status_code == 401
    process.stop()
    log = process.log.path.read_text()
    assert "Application startup complete" in log
    assert "ERROR" not in log


def test_invalid_tls_files_fail_before_startup(
    authority: Authority, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    node, other = authority.issue("node", *LOCAL), authority.issue("elsewhere", x509.DNSName("example.com"))
    with pytest.raises(LaunchError, match="nor localhost"):
        Tls(other.cert, other.key).check()
    with pytest.raises(LaunchError, match="cannot be used"):
        Tls(node.cert, other.key).check()
    with pytest.raises(LaunchError, match="cannot be used"):
        Tls(node.cert, node.key, tmp_path / "missing.pem").check()
    assert commands.main(["up", "--data-dir", str(tmp_path / "data"), "--tls-cert", str(node.cert)]) == 1
    assert "both --tls-cert and --tls-key" in capsys.readouterr().err
    node.key.chmod(0o644)
    Tls(node.cert, node.key).check()
    assert f"chmod 600 {node.key}" in capsys.readouterr().err
    assert not (tmp_path / "data").exists()


@pytest.mark.nightly
@pytest.mark.parametrize("days", [-2, 2])
def test_certificate_outside_validity_period_is_rejected(authority: Authority, days: int) -> None:
    node = authority.issue("node", *LOCAL, later=datetime.timedelta(days=days))
    with pytest.raises(LaunchError, match=r"is only valid from .* to "):
        Tls(node.cert, node.key).check()


async def test_client_certificate_has_the_role_that_its_subject_is_mapped_to(
    processes: ProcessFactory,
    service_environment: dict[str, str],
    authority: Authority,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    node, client = authority.issue("node", *LOCAL), authority.issue("orders")
    url = start(processes, service_environment, Tls(node.cert, node.key, authority.file))
    for name, file in {"CA": authority.file, "CERT": client.cert, "KEY": client.key}.items():
        monkeypatch.setenv(f"SCALABLE_TLS_{name}", str(file))
    context = environment_context(os.environ)
    with Admin(url, token("admin")) as admin, Admin(url) as by_certificate:
        with pytest.raises(Unauthenticated, match="'CN=orders' is not mapped"):
            by_certificate.get_identity()
        admin.set_role_mapping("certificate", "CN=orders", "shop")
        admin.grant_on_namespace("public/default", "shop", ["admin"])
        by_certificate.create_topic(ORDERS, initial_segments=2)
        assert len(by_certificate.get_topic(ORDERS)["segments"]) == 2
        assert admin.list_audit_events(action="topic.create")[0]["actor"] == "shop"
        async with (
            AsyncStreamConsumer(url, ORDERS, "billing") as consumer,
            AsyncProducer(url, ORDERS) as producer,
        ):
            await producer.send("key", b"value")
            assert (await anext(aiter(consumer))).value == b"value"
        whoami = [sys.executable, "-m", "scalable.cli", "--url", url, "permissions", "whoami"]
        assert b"shop" in await asyncio.to_thread(subprocess.check_output, whoami, timeout=120)

        async with httpx.AsyncClient(verify=context, trust_env=False, timeout=25) as session:
            for header in ("Origin", "Sec-Fetch-Site", "X-Forwarded-For", "X-Scalable-Forwarded"):
                path = f"{url}/admin/v2/scalable/public/default/forged"
                assert (await session.put(path, headers={header: url})).status_code == 401, header
        as_node = client_context(
            ca_file=str(authority.file), cert_file=str(node.cert), key_file=str(node.key)
        )
        claimed = {"X-SSL-Client-DN": "CN=orders", "X-Client-Cert": quote(client.cert.read_text())}
        async with httpx.AsyncClient(verify=as_node, trust_env=False, timeout=25) as session:
            assert (await session.get(f"{url}/admin/v2/identity", headers=claimed)).status_code == 401

        watch = f"{url.replace('http', 'ws', 1)}/ws/v2/scalable/lookup/public/default/orders"
        with pytest.raises(InvalidStatus, match="401"):
            await connect(watch, ssl=context, proxy=None, origin=Origin("https://evil.example"))
        async with connect(watch, ssl=context, proxy=None) as socket:
            await socket.send('{"type": "hello", "protocol": 3}')
            admin.remove_role_mapping("certificate", "CN=orders")
            await socket.wait_closed()
        assert socket.close_code == 4401


def test_certificate_that_expired_after_the_handshake_is_rejected(authority: Authority) -> None:
    expired = authority.issue("orders", later=datetime.timedelta(days=-2))
    with pytest.raises(Unauthenticated, match="certificate has expired"):
        read_certificate(ssl.PEM_cert_to_DER_cert(expired.cert.read_text()))


def test_read_is_forwarded_with_the_role_of_the_certificate(
    live_node: LiveNode, authority: Authority
) -> None:
    mappings.set_mapping(kind=MappingKind.CERTIFICATE, name="CN=orders", role="shop", actor="test")
    state = {CERTIFICATE_KEY: ssl.PEM_cert_to_DER_cert(authority.issue("orders").cert.read_text())}
    scope = {"method": "GET", "path": "/admin/v2/identity", "headers": [], "state": state}
    request = Request(NodeRequest(scope, BytesIO()), authenticators=[CertificateAuthentication()])
    assert wait_until(lambda: forward_to_leader(request, live_node.url))["role"] == "shop"


def test_pulsar_client_is_identified_by_its_certificate(
    processes: ProcessFactory, authority: Authority
) -> None:
    node, client = authority.issue("node", *LOCAL), authority.issue("orders")
    url = f"pulsar+ssl://localhost:{free_port()}"
    processes.node(
        SCALABLE_BINARY_TLS_URL=url,
        SCALABLE_BINARY_TLS_CERT=str(node.cert),
        SCALABLE_BINARY_TLS_KEY=str(node.key),
        SCALABLE_BINARY_TLS_CLIENT_CA=str(authority.file),
    )
    context = client_context(
        ca_file=str(authority.file), cert_file=str(client.cert), key_file=str(client.key)
    )
    hello = binary.Connect(client_version="x", auth_method_name="tls")
    with RawClient(url, None, tls=context) as unmapped:
        assert "not mapped" in unmapped.request(hello, binary.Error).message
    mappings.set_mapping(kind=MappingKind.CERTIFICATE, name="CN=orders", role="shop", actor="test")
    with RawClient(url, None, tls=context) as mapped:
        mapped.request(hello, binary.Connected)
        assert (
            "shop"
            in mapped.request(binary.Lookup(topic="orders", request_id=1), binary.LookupResponse).message
        )
        mappings.remove_mapping(kind=MappingKind.CERTIFICATE, name="CN=orders", actor="test")
        mapped.read_to_end()


@pytest.mark.nightly
def test_ports_and_clients_move_to_another_authority_without_a_restart(
    processes: ProcessFactory,
    service_environment: dict[str, str],
    authority: Authority,
    tmp_path: Path,
    settings: Settings,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    old = authority.issue("node", *LOCAL)
    files = mount_secret(tmp_path / "secret", old, authority)
    tls = Tls(Path(files.cert_file), Path(files.key_file), Path(files.ca_file))
    binary_url = f"pulsar+ssl://localhost:{free_port()}"
    listener = {"SCALABLE_BINARY_TLS_URL": binary_url, **tls.listener_settings}
    url = start(processes, service_environment | listener, tls)

    for name, path in {"CA": files.ca_file, "CERT": files.cert_file, "KEY": files.key_file}.items():
        monkeypatch.setenv(f"SCALABLE_TLS_{name}", path)
        setattr(settings, f"SCALABLE_TLS_{name}", path)
    admin_token = token("admin")
    headers = [(b"authorization", f"Bearer {admin_token}".encode())]
    scope = {"method": "GET", "path": "/admin/v2/identity", "headers": headers}
    request = Request(NodeRequest(scope, BytesIO()), authenticators=[])
    pulsar = PulsarConfig(
        admin_url=url,
        token=admin_token,
        tls_ca=files.ca_file,
        tls_cert=files.cert_file,
        tls_key=files.key_file,
    )

    def count_accepting_ports(trusted: Authority, client: Issued) -> int:
        context = client_context(
            ca_file=str(trusted.file), cert_file=str(client.cert), key_file=str(client.key)
        )
        ports = 0
        with suppress(httpx.TransportError, OSError):
            ports += httpx.get(f"{url}/livez", verify=context, trust_env=False, timeout=25).is_success
        with suppress(OSError), RawClient(binary_url, tls=context):
            ports += 1
        return ports

    with (
        Admin(url, admin_token) as admin,
        PulsarAdmin(pulsar, timeout_seconds=60) as pulsar_admin,
        RawClient(binary_url, tls=tls.context) as connected,
    ):
        wait_until(lambda: forward_to_leader(request, url))
        successor = Authority(tmp_path, "successor")
        new = successor.issue("node", *LOCAL)

        shutil.copy(new.cert, files.cert_file)  # Its key is still missing.
        assert count_accepting_ports(authority, old) == 2
        wait_until(lambda: forward_to_leader(request, url))

        mount_secret(tmp_path / "secret", new, successor)
        assert count_accepting_ports(successor, new) == 2
        assert count_accepting_ports(successor, old) == 0

        wait_until(lambda: forward_to_leader(request, url))
        wait_until(lambda: is_healthy(f"{url}/livez", tls))
        assert admin.get_identity()["role"] == pulsar_admin.get("identity")["role"] == "admin"
        connected.request(binary.Ping(), binary.Pong)
