"""An environs reader and validators for the settings. Error messages never contain secrets."""

import difflib
import ipaddress
import os
import re
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any
from urllib.parse import SplitResult, urlsplit

from cryptography.hazmat.primitives.serialization import load_pem_public_key
from environs import Env, EnvError, ValidationError, validate
from psycopg import ProgrammingError, pq
from psycopg.conninfo import conninfo_to_dict

from scalable.wire.secret_files import describe_exposure

PREFIX = "SCALABLE_"
KUBERNETES_SUFFIX = re.compile(r"_(SERVICE_(HOST|PORT(_\w+)?)|PORT(_\d+_(TCP|UDP)(_(PROTO|PORT|ADDR))?)?)$")
"""Matches the variables that Kubernetes injects for a service, such as SCALABLE_TOPICS_SERVICE_HOST."""
CLIENT_VARIABLES = frozenset(
    {
        "SCALABLE_SYSTEM_TOKEN_FILE",
        "SCALABLE_READY_FILE",
        "SCALABLE_URL",
        "SCALABLE_TOKEN",
        "SCALABLE_TOKEN_FILE",
        "SCALABLE_CONFIG",
        "SCALABLE_NAMESPACE",
    }
)
"""Variables of the load pipeline and the CLI, which the settings do not read."""
MAX_LABEL_CHARACTERS = 40
ESCAPING = "Percent-encode special characters, such as a space, =, @ or /, in the password and the options."


class SettingsEnv(Env):
    """Treats empty variables as unset, reads secrets from files and detects misspelled names."""

    def __init__(self) -> None:
        super().__init__()
        self.warnings: list[str] = []

    def _get_value(self, env_key: str, default: Any) -> Any:
        return super()._get_value(env_key, default) or default

    def choice(self, name: str, default: str, choices: Sequence[str]) -> str:
        """Read one of the lowercase `choices`, ignoring case."""
        return self.str(name, default, validate=lambda value: validate.OneOf(choices)(value.lower())).lower()

    def csv(self, name: str, default: str, *, validate: Callable[[str], None] | None = None) -> list[str]:
        """Read a comma-separated list. Unlike `list`, this drops whitespace and empty items."""
        return _split_csv(self.str(name, default, validate=validate))

    def secret(self, name: str) -> str:
        """Read a secret from `name`, or from the file that `<name>_FILE` points to."""
        path = self.str(f"{name}_FILE", "")
        value = self.str(name, "")
        if value or not path:
            return value

        content = _read_file(f"{name}_FILE", path)
        if warning := describe_exposure(Path(path)):
            self.warnings.append(f"{name}_FILE: {warning}")
        if not content:
            raise EnvError(f"{name}_FILE={path} is empty.")
        return content

    def public_key(self, name: str) -> str:
        """Read a PEM public key from the file that `<name>_FILE` points to, or from `name`."""
        path = self.str(f"{name}_FILE", "")
        value = self.str(name, "")
        if not path and not value:
            return ""

        content = _read_file(f"{name}_FILE", path) if path else value
        try:
            load_pem_public_key(content.encode())
        except ValueError:
            source = f"{name}_FILE={path}" if path else name
            raise EnvError(f"{source} is not a PEM public key.") from None
        return content

    def file(self, name: str) -> str:
        """Read the path of an optional file, and check that the file is readable."""
        if path := self.str(name, ""):
            _read_file(name, path)
        return path

    def find_unknown(self, names: Iterable[str], extra_prefix: str, extra_names: set[str]) -> list[str]:
        """Return a warning for each name that looks like a setting but has not been read.

        `extra_names` are valid settings that start with `extra_prefix` and are parsed elsewhere.
        """
        known_names = {*self.dump(), *CLIENT_VARIABLES, *extra_names}

        warnings = []
        for name in sorted(names):
            if name in known_names or KUBERNETES_SUFFIX.search(name):
                continue
            warnings += [
                f"Ignoring unknown setting {name}. {_suggest(name, prefix, known_names)}"
                for prefix in (PREFIX, extra_prefix)
                if name.lower().startswith(prefix.lower())
            ]
        return warnings


def validate_label(text: str) -> None:
    if len(text) > MAX_LABEL_CHARACTERS or not text.isprintable():
        raise ValidationError(f"Expected one line of at most {MAX_LABEL_CHARACTERS} characters.")


def validate_networks(value: str) -> None:
    """Accept a list of IP addresses and networks, or a single `*`."""
    if value.strip() == "*":
        return
    for network in _split_csv(value):
        try:
            ipaddress.ip_network(network)
        except ValueError as error:
            raise ValidationError(f"{error}. Expected a value like 10.1.0.7 or 10.1.0.0/16.") from None


def validate_origin(url: str) -> None:
    parts = _split_url(url)
    if parts is None or parts.scheme not in {"http", "https"} or not parts.hostname:
        raise ValidationError("Expected a URL like https://topics.example.com:8443.")
    if parts.path or parts.query or parts.fragment or parts.username is not None:
        raise ValidationError("The URL must have only a scheme, host and port.")


def validate_node_url(url: str) -> None:
    """Accept an origin with an optional path prefix."""
    parts = _split_url(url)
    validate_origin(url if parts is None else parts._replace(path="").geturl())
    if parts is not None and not re.fullmatch(r"(/[\w~-][\w.~-]*)*/*", parts.path, re.ASCII):
        raise ValidationError("Expected a path prefix like /mq, of letters, digits, '-', '_', '.' and '~'.")


def validate_provider_url(url: str) -> None:
    """Require TLS, which is all that proves that the provider's keys are its own."""
    parts = _split_url(url)
    is_local = parts is not None and parts.hostname in {"127.0.0.1", "::1", "localhost"}
    schemes = {"http", "https"} if is_local else {"https"}
    if parts is None or not parts.hostname or parts.scheme not in schemes:
        raise ValidationError("Expected an https URL. Only a provider on this machine may use http.")


def validate_origins(value: str) -> None:
    for url in _split_csv(value):
        validate_origin(url)


def validate_cors_origins(value: str) -> None:
    if value.strip() == "*":
        return
    if "*" in value:
        raise ValidationError("Expected exact origins, or a single * for all origins.")
    validate_origins(value)


def url_scheme(*schemes: str) -> Callable[[str], None]:
    """Return a validator for connection URLs. Its error omits the URL, which may contain a password."""

    def validator(url: str) -> None:
        parts = _split_url(url)
        if parts is None or parts.scheme not in schemes:
            raise ValidationError(f"Expected a URL that starts with {schemes[0]}://.")

    return validator


def parse_database_url(url: str) -> dict[str, str]:
    """Return libpq's parameters for a URL or a `key=value` string. Errors omit values, such as passwords."""
    try:
        parameters = {name: str(value) for name, value in conninfo_to_dict(url).items()}
    except ProgrammingError as error:
        if match := re.match(r'invalid (?:URI query parameter:|connection option) "(\w+)"', str(error)):
            raise ValidationError(
                f"libpq has no parameter {match[1]}. Pass server settings as options=-c%20name%3Dvalue."
            ) from None
        raise ValidationError(
            f"Expected a URL like postgresql://user:password@host/name. {ESCAPING}"
        ) from None

    ports = parameters.get("port", "").split(",")
    if not all(_is_port(port) for port in ports):
        raise ValidationError(f"A port is invalid. {ESCAPING}")

    # libpq would take a part of such a password for the host or the database, and show it in its errors.
    if re.match(r"postgres(ql)?://([^@/]*@[^/?]*@|[^@/?]*:[^@/?]*/[^?]*@)", url):
        raise ValidationError(f"The password is ambiguous. {ESCAPING}")
    return parameters


def _is_port(text: str) -> bool:
    """An empty port is valid, and selects the default."""
    return re.fullmatch(r"\s*[0-9]{0,5}\s*", text) is not None and int(text.strip() or 0) < 2**16


def validate_database_url(url: str) -> None:
    parse_database_url(url)


def read_libpq_defaults(service: str | None) -> dict[str, str]:
    """Return the values that libpq takes from the service file and the PG variables."""
    previous = os.environ.get("PGSERVICE")
    if service:  # libpq has no other way to look up a service without connecting.
        os.environ["PGSERVICE"] = service

    try:
        return {
            option.keyword.decode(): option.val.decode()
            for option in pq.Conninfo.get_defaults()
            if option.val and (option.val != option.compiled or (option.envvar or b"").decode() in os.environ)
        }
    finally:
        if previous is not None:
            os.environ["PGSERVICE"] = previous
        elif service:
            del os.environ["PGSERVICE"]


def validate_pulsar_url(url: str) -> None:
    """Accept a service URL, which can list several brokers: `pulsar://a:6650,b:6650`."""
    scheme, separator, addresses = url.partition("://")
    for address in addresses.split(","):
        url_scheme("pulsar", "pulsar+ssl")(scheme + separator + address)


def listener_url(scheme: str) -> Callable[[str], None]:
    """Return a validator for the URL of a listener, which has only a host and a port."""

    def validator(url: str) -> None:
        parts = _split_url(url)
        is_valid = (
            parts is not None
            and parts.hostname
            and parts.port
            and "@" not in url
            and url == f"{scheme}://{parts.netloc}"
        )
        if not is_valid:
            raise ValidationError(f"Expected {scheme}://host:port.")

    return validator


def _suggest(name: str, prefix: str, known: Iterable[str]) -> str:
    # Compare without the prefix, which would make all names look similar.
    by_suffix = {
        setting.removeprefix(prefix).lower(): setting for setting in known if setting.startswith(prefix)
    }
    matches = difflib.get_close_matches(name[len(prefix) :].lower(), by_suffix, n=1)
    return f"Did you mean {by_suffix[matches[0]]}?" if matches else "See docs/reference/settings.md."


def _read_file(name: str, path: str) -> str:
    try:
        return Path(path).read_text().strip()
    except (OSError, ValueError) as error:
        problem = error.strerror if isinstance(error, OSError) else "Not a text file"
        raise EnvError(f"{name}={path} cannot be read: {problem}.") from None


def _split_csv(value: str) -> list[str]:
    return [item.strip() for item in value.split(",") if item.strip()]


def _split_url(url: str) -> SplitResult | None:
    try:
        parts = urlsplit(url)
        _ = parts.port  # Raises ValueError for an invalid port.
    except ValueError:
        return None
    return parts
