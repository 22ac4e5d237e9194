"""The settings that `scalable/settings.py` declares."""

import ast
from functools import cache

from tests.support.paths import ROOT

FILE = ROOT / "scalable" / "settings.py"
VALIDATORS = {
    "validate_label": "label",
    "validate_networks": "networks",
    "validate_origins": "origins",
    "validate_node_url": "site",
    "validate_provider_url": "provider",
    "listener_url": "listener",
    "tenant/namespace": "namespace",
    "validate_pulsar_url": "server",
    "validate_database_url": "server",
    "validate_valkey_url": "server",
}
WITH_FILES = {"secret", "public_key"}
INVALID_VALUES = {
    "bool": ("ture", "2", "-", "null"),
    "float": ("fast", "nan", "inf", "-1", "1s", "1e18"),
    "int": ("many", "1.5", "-1", "1e3", "5MB", "9" * 20),
    "choice": ("JSONL", "loud"),
    "label": ("two\nlines", "x" * 41),
    "networks": (
        "proxy",
        "10.1.0.0/33",
        "10.1.0.7/16",
        "10.1.0",
        "*, 10.1.0.7",
        "127.0.0.1:80",
        "10.1.0.7 ::1",
    ),
    "origins": ("topics.example.com", "https://a/path", "https://good.example, bad"),
    "site": (
        "127.0.0.1:8080",
        "ftp://host",
        "https://",
        "https://a:x",
        "https://a/../b",
        "https://a//b",
        "https://u@a",
    ),
    "server": ("localhost:5432", "mysql://host/name", "http://host"),
    "provider": ("login.example.com", "http://login.example.com", "https://"),
    "listener": ("localhost:6650", "pulsar://host", "http://host:6650", "pulsar://host:6650/path"),
    "public_key": ("not a key", "-----BEGIN PUBLIC KEY-----"),
    "namespace": ("segments", "a/b/c", "a/../b", "a/b?c"),
    "file": ("missing.pem",),
}


@cache
def declared_settings() -> dict[str, tuple[str, ast.expr | None]]:
    """Return the kind and the default expression of each variable that settings.py reads."""
    found: dict[str, tuple[str, ast.expr | None]] = {}
    for node in ast.walk(ast.parse(FILE.read_text())):
        match node:
            case ast.Call(
                func=ast.Attribute(value=ast.Name(id="env"), attr=reader),
                args=[ast.Constant(value=str(name)), *rest],
            ):
                source = ast.unparse(node)
                reader = next((kind for check, kind in VALIDATORS.items() if check in source), reader)
                assert reader in {*INVALID_VALUES, "str", "csv", "secret"}
                found[name] = (reader, rest[0] if rest else None)
                if reader in WITH_FILES:
                    found[f"{name}_FILE"] = (f"{reader}_file", None)
    return found
