"""Listen addresses, public URLs and the settings that the launcher passes on."""

import ast
import secrets
import socket
from pathlib import Path

import httpx
import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from launch import commands
from launch.addresses import LOCAL_ONLY, Addresses, resolve_addresses
from launch.data_directory import SECRETS
from launch.instance import FILE_SETTINGS, Instance
from launch.ports import free_port, is_free
from launch.processes.process import LaunchError
from launch.services import reporter_spec
from launch.tls import Tls
from scalable import settings
from spark.master import WITHHELD
from tests.support.certificates import LOCAL, Authority
from tests.support.launched import Launched, launched
from tests.support.processes import Sandbox
from tests.support.settings import declared_settings

__all__ = ["launched"]

PUBLIC = ("https://one.example.com", "https://two.example.com")
SET_BY_OPTIONS = {"SCALABLE_DATA_DIR", "SCALABLE_NODE_URL"}  # Set by --data-dir and --url.


@pytest.mark.parametrize(
    ("host", "local_url"),
    [
        ("127.0.0.1", "http://127.0.0.1:80"),
        ("0.0.0.0", "http://127.0.0.1:80"),
        ("::", "http://[::1]:80"),
        ("::1", "http://[::1]:80"),
        ("localhost", "http://localhost:80"),
    ],
)
def test_local_and_public_urls(host: str, local_url: str) -> None:
    assert Addresses(host).local_url(80) == local_url
    assert Addresses(host, PUBLIC).public_urls([local_url]) == PUBLIC
    assert Addresses(host).public_urls([local_url]) == (local_url,)


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        (["--host", "0.0.0.0"], "cannot connect to the wildcard address"),
        (["--host", "203.0.113.7"], "cannot listen on 203.0.113.7"),
        (["--url", "topics.example.com"], "Expected a URL like"),
        (["--url", "https://topics.example.com?query"], "only a scheme, host and port"),
        (["--url", "https://topics.example.com/a/../b"], "path prefix"),
        (["--nodes", "2", "--url", PUBLIC[0]], "its own URL: expected 2, got 1"),
        (["--nodes", "2", "--url", PUBLIC[0], "--url", PUBLIC[0]], "its own URL: expected 2, got 1"),
        (["--url", PUBLIC[0], "--url", PUBLIC[1]], "its own URL: expected 1, got 2"),
    ],
)
def test_invalid_addresses_fail_before_startup(
    options: list[str], problem: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert commands.main(["up", "--data-dir", str(tmp_path / "data"), *options]) == 1
    assert problem in capsys.readouterr().err
    assert not (tmp_path / "data").exists()


def test_unencrypted_public_listener_is_detected(tmp_path: Path) -> None:
    assert Addresses("0.0.0.0", PUBLIC).is_exposed(None)
    assert not LOCAL_ONLY.is_exposed(None)
    assert not Addresses("localhost").is_exposed(None)


def test_local_url_matches_certificate(tmp_path: Path) -> None:
    issued = Authority(tmp_path, "authority").issue("node", *LOCAL)
    tls = Tls(issued.cert, issued.key)
    assert Addresses("0.0.0.0").local_url(80, tls) == "https://127.0.0.1:80"
    assert Addresses("::1").local_url(80, tls) == "https://localhost:80"
    with pytest.raises(LaunchError, match="does not cover 192"):
        tls.check("192.168.1.5")


def test_url_option_overrides_setting(monkeypatch: pytest.MonkeyPatch) -> None:
    assert resolve_addresses("127.0.0.1", []).urls == ()
    monkeypatch.setenv("SCALABLE_NODE_URL", "https://set.example.com/")
    assert resolve_addresses("127.0.0.1", []).urls == ("https://set.example.com",)
    assert resolve_addresses("127.0.0.1", [PUBLIC[0]]).urls == (PUBLIC[0],)


def test_launcher_does_not_override_user_settings(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    configured = {
        name: value for name, value in valid_settings(tmp_path).items() if name not in SET_BY_OPTIONS
    }
    for name, value in configured.items():
        monkeypatch.setenv(name, value)
    instance = Instance(tmp_path / "data", port=None, report=print, addresses=Addresses(urls=PUBLIC[:1]))
    actual = {
        **instance._settings,
        **instance._start_servers({}),
        **instance._secrets(),
        **instance._proxy_settings(),
    }
    expected = {**configured, **{name: str(tmp_path / configured[name]) for name in FILE_SETTINGS}}
    assert {name: value for name, value in actual.items() if name not in SET_BY_OPTIONS} == {
        name: expected[name] for name in actual if name not in SET_BY_OPTIONS
    }


def valid_settings(folder: Path) -> dict[str, str]:
    """Return a valid value for every setting. File paths are relative to `folder`."""
    key = rsa.generate_private_key(public_exponent=65537, key_size=2048).public_key()
    pem = key.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
    (folder / "file").write_bytes(pem)
    (folder / "file").chmod(0o600)
    values = {
        "site": "https://set.example.com",
        "origins": "https://set.example.com",
        "secret": "given" * 12,
        "file": "file",
        "secret_file": "file",
        "public_key_file": "file",
        "public_key": pem.decode(),
    }
    servers = {
        "REDIS_URL": "redis://given",
        "PULSAR_URL": "pulsar://given",
        "PULSAR_ADMIN_URL": "http://given",
    }
    return {
        name: values.get(reader)
        or (servers.get(name, "postgresql://given/name") if reader == "server" else str(get_default(name)))
        for name, (reader, _) in declared_settings().items()
    }


def get_default(name: str) -> object:
    expression = declared_settings()[name][1]
    assert expression is not None
    return eval(compile(ast.Expression(expression), name, "eval"), vars(settings))


@pytest.mark.parametrize("configured", ["", *(f"{name}{end}" for name in SECRETS for end in ("", "_FILE"))])
def test_only_missing_secrets_are_generated(
    configured: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in (*SECRETS, *FILE_SETTINGS):
        monkeypatch.delenv(name, raising=False)
    file = tmp_path / "given"
    file.write_text("a secret that is longer than 32 bytes")
    file.chmod(0o600)
    if configured:
        monkeypatch.setenv(configured, str(file))
    actual = Instance(tmp_path / "data", port=None, report=print)._secrets()
    assert set(actual) & set(SECRETS) == set(SECRETS) - {configured.removesuffix("_FILE")}


def test_load_reporter_gets_minimal_environment() -> None:
    spec = reporter_spec(urls=PUBLIC, directory=Path("data"), environment={"JAVA_HOME": "java"})
    assert set(spec.excluded_env) == set(WITHHELD)
    assert set(spec.environment) == {"PYTHONUNBUFFERED", "JAVA_HOME", "SCALABLE_DATA_DIR"}


@pytest.mark.parametrize(
    "name",
    ["SCALABLE_TOPICS_ENABLED", "SCALABLE_READ_ONLY", "SCALABLE_LOG_FORMAT", "scalableTopicMaxSegments"],
)
def test_invalid_setting_fails_before_startup(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv(name, "ture")
    assert commands.main(["up", "--data-dir", str(tmp_path / "data")]) == 1
    actual = capsys.readouterr().err
    assert actual.startswith("error: ")
    assert name.removeprefix("scalableTopic").lower() in actual.lower()
    assert not (tmp_path / "data").exists()


def two_free_ports() -> int:
    """Return the first of two consecutive free ports."""
    return next(port for port in iter(free_port, 0) if is_free(port + 1))


@pytest.mark.parametrize("taken", [0, 1])
def test_public_urls_require_fixed_ports(
    sandbox: Sandbox, taken: int, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """`sandbox` starts the servers that DATABASE_URL and REDIS_URL point to."""
    port = two_free_ports()
    urls = ("--url", PUBLIC[0], "--url", PUBLIC[1])
    with socket.create_server(("127.0.0.1", port + taken)):
        options = ["up", "--data-dir", str(tmp_path / "data"), "--nodes", "2", "--port", str(port), *urls]
        assert commands.main(options) == 1
    assert f"port {port + taken} is in use" in capsys.readouterr().err


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.fresh_servers
def test_proxied_nodes_use_public_urls_and_configured_secrets(
    launched: Launched,
) -> None:
    keys = {name: secrets.token_urlsafe(48) for name in SECRETS}
    for name, key in keys.items():
        file = launched.folder / name.lower()
        file.write_text(key)
        file.chmod(0o600)
        launched.environment[f"{name}_FILE"] = file.name  # Relative to the working directory.
    port = two_free_ports()
    launched.start("--nodes", "2", "--port", str(port), "--url", PUBLIC[0], "--url", PUBLIC[1])
    assert [url.rpartition(":")[2] for url in launched.urls] == [str(port), str(port + 1)]
    assert all(f"{url}/" in launched.output.read_text() for url in PUBLIC)
    signed = jwt.encode({"sub": "admin"}, jwt.Key.load(keys["SCALABLE_TOKEN_SECRET"], "HS256"))
    bearer = {"Authorization": f"Bearer {signed}"}
    with httpx.Client(base_url=launched.url, trust_env=False, timeout=25) as client:
        assert client.get("/admin/v2/tenants", headers=bearer).status_code == 200  # No HTTPS redirect.
        proxied = {"Host": "one.example.com", "X-Forwarded-Proto": "https", "X-Forwarded-For": "10.0.0.1"}
        login = client.get("/login", headers=proxied)
        assert (login.status_code, "Secure" in login.headers["Set-Cookie"]) == (200, True)
        assert "Strict-Transport-Security" in login.headers
        assert client.get("/login", headers={**proxied, "Host": "evil.example.com"}).status_code == 400
        nodes = client.get("/admin/v2/nodes", headers=bearer).json()["nodes"]
    assert {node["url"] for node in nodes} == set(PUBLIC)
    assert not (launched.data / "token-secret").exists()


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.timeout(600)
def test_load_reporter_is_skipped_when_topics_are_disabled(launched: Launched) -> None:
    launched.environment["SCALABLE_TOPICS_ENABLED"] = "false"
    launched.start(without="--workers=1")  # Pass neither --no-demo nor --no-spark.
    assert launched.children("report_load") == []
    assert [line for line in launched.output.read_text().splitlines() if line.startswith("error")] == []
