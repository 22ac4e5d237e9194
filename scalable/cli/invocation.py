"""Resolve connection settings from options, the environment and the configuration file."""

import functools
import os
import tomllib
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Concatenate, ParamSpec, TypeVar

import click

from scalable.cli.output import Output
from scalable.client import Admin
from scalable.client.credentials import Token, TokenFile, mask, validate_token
from scalable.client.nodes import ServiceAddress
from scalable.wire.secret_files import describe_exposure

# Session

CONFIG_KEYS = frozenset({"url", "token", "token_file"})
P = ParamSpec("P")
T = TypeVar("T")


@dataclass(frozen=True)
class Invocation:
    """The settings of one CLI invocation. `url` may be a comma-separated list."""

    url: str
    token: Token
    output: Output
    timeout_seconds: float

    def __post_init__(self) -> None:
        """Report a malformed URL or token as a usage error."""
        try:
            ServiceAddress(self.url, self.token)
        except (ValueError, OSError) as error:
            raise click.UsageError(str(error)) from error

    def admin(self) -> Admin:
        return Admin(self.url, self.token, timeout_seconds=self.timeout_seconds)


def default_config_file() -> Path:
    base = os.environ.get("XDG_CONFIG_HOME") or str(Path.home() / ".config")
    return Path(base) / "scalable-topics" / "config.toml"


def read_config(path: Path, output: Output, *, required: bool) -> dict[str, str]:
    """Read and validate the TOML configuration file. Raises UsageError."""
    if not path.exists() and not required:
        return {}

    try:
        values = tomllib.loads(path.read_text(encoding="utf-8-sig"))
    except UnicodeDecodeError as error:
        raise click.UsageError(f"{path} is not valid UTF-8. Save it in that encoding.") from error
    except (OSError, ValueError, RecursionError) as error:
        raise click.UsageError(f"Cannot read {path}: {error}") from error

    invalid_names = sorted(
        name for name, value in values.items() if name not in CONFIG_KEYS or not isinstance(value, str)
    )
    if invalid_names:
        raise click.UsageError(
            f"Invalid settings in {path}: {invalid_names}. Use the strings url, token and token_file."
        )

    if "token" in values and (warning := describe_exposure(path)):
        output.warn(warning)
    return values


def find_token(token: str | None, token_file: str | None, config: dict[str, str], output: Output) -> Token:
    """Return the token from the options, environment or configuration, in that order of precedence.

    Returns an empty string if none is set. Raises UsageError if a token file is unreadable.
    """
    if token and token_file:
        raise click.UsageError("Pass either --token or --token-file.")

    sources = (
        (token, token_file),
        (os.environ.get("SCALABLE_TOKEN"), os.environ.get("SCALABLE_TOKEN_FILE")),
        (config.get("token"), config.get("token_file")),
    )
    for value, path in sources:
        if value:
            return mask(value)
        if path:
            return _read_token(Path(path).expanduser(), output)
    return ""


def _read_token(path: Path, output: Output) -> Token:
    """Return a supplier that rereads the file, or the token itself if the file is a pipe."""
    try:
        token = validate_token(TokenFile(path)())
    except (OSError, ValueError) as error:
        raise click.UsageError(f"Cannot read the token file {path}: {error}") from error

    if warning := describe_exposure(path):
        output.warn(warning)
    return TokenFile(path) if path.is_file() else token


def with_admin(command: Callable[Concatenate[Invocation, Admin, P], T]) -> Callable[P, T]:
    """Pass the invocation and an open `Admin` as the first two arguments of a command.

    Whatever a command changes after a read or a preview depends on what it has read.
    """

    @click.pass_obj
    @functools.wraps(command)
    def run(invocation: Invocation, *args: Any, **options: Any) -> T:
        with invocation.admin() as admin, admin.if_unchanged():
            return command(invocation, admin, *args, **options)

    return run


# Read paginated REST collections

MAX_PAGE_SIZE = 1_000
"""The largest page that the server returns."""


def fetch_all(
    fetch_page: Callable[[int, int], list[T]], limit: int | None, *, page_size: int = MAX_PAGE_SIZE
) -> list[T]:
    """Call `fetch_page(size, offset)` until the collection ends or `limit` items are read."""
    items: list[T] = []
    while limit is None or len(items) < limit:
        size = page_size if limit is None else min(page_size, limit - len(items))
        page = fetch_page(size, len(items))
        items += page
        if len(page) < size:
            break
    return items
