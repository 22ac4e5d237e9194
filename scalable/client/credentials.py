"""Bearer tokens: where a client gets them, when it requests a new one, and how it hides them."""

import os
import time
from base64 import urlsafe_b64decode
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar, cast

from scalable.client.interrupts import raise_if_interrupted
from scalable.domain.errors import Unauthenticated
from scalable.domain.strict_json import load_json

RENEWAL_TIMEOUT_SECONDS = 60.0
"""How long a running client waits for its supplier to return a token that the server accepts."""

Token = str | Callable[[], str]
"""A bearer token, or a supplier: a function that returns the current token."""

T = TypeVar("T")


class Secret(str):
    """A string whose `repr` hides it. Error trackers record the `repr` of each variable in a traceback."""

    __slots__ = ()

    def __repr__(self) -> str:
        return "<secret>"


def mask(value: T) -> T:
    """Return a string as a `Secret`, and anything else unchanged.

    A public function first assigns the result to its own parameter, which is a variable of its frame too.
    """
    return cast("T", Secret(value)) if isinstance(value, str) else value


@dataclass(frozen=True, slots=True)
class TokenFile:
    """A token supplier that rereads a file, such as a mounted Kubernetes secret.

    Attributes:
        path: The file. A relative path is resolved when the supplier is created.
    """

    path: str | Path

    def __post_init__(self) -> None:
        object.__setattr__(self, "path", Path(self.path).expanduser().absolute())

    def __call__(self) -> str:
        try:
            return Path(self.path).read_text(encoding="utf-8-sig").strip()
        except UnicodeDecodeError:
            # The decoder's error holds the file's bytes, which are secret.
            raise ValueError(f"{self.path} is not valid UTF-8. Save it in that encoding") from None


def environment_token() -> Token:
    """Return SCALABLE_TOKEN, or else a supplier for SCALABLE_TOKEN_FILE, or else an empty string."""
    if token := os.environ.get("SCALABLE_TOKEN"):
        return Secret(token)
    if path := os.environ.get("SCALABLE_TOKEN_FILE"):
        return TokenFile(path)
    return ""


class Credentials:
    """The token of one client, shared by all its connections."""

    def __init__(self, token: Token | None) -> None:
        token = environment_token() if token is None else mask(token)
        self.token: Token = token if callable(token) else validate_token(token)
        self.renewable = callable(token)
        self._accepted = False
        self._rejected_at: float | None = None

    def headers(self) -> dict[str, str]:
        """Return the headers for the current token. Raises Unauthenticated if the supplier fails."""
        try:
            token = validate_token(self.token()) if callable(self.token) else self.token
        except Exception as error:
            raise_if_interrupted(error)
            raise Unauthenticated(problem=f"the token supplier failed ({error})") from error
        return {"Authorization": Secret(f"Bearer {token}")} if token else {}

    def record_acceptance(self) -> None:
        self._accepted = True
        self._rejected_at = None

    def record_rejection(self) -> bool:
        """Return whether to try again. A supplier that has never worked gets only one more attempt."""
        if self._rejected_at is None:
            self._rejected_at = time.monotonic()
            return self.renewable

        is_in_time = time.monotonic() - self._rejected_at < RENEWAL_TIMEOUT_SECONDS
        return self.renewable and self._accepted and is_in_time


def validate_token(token: object) -> str:
    token = mask(token)
    if isinstance(token, str) and token.isascii() and token.isprintable() and " " not in token:
        return token
    raise ValueError("The token must be a string with only printable ASCII characters and no spaces.")


def read_claims(token: str) -> dict[str, Any]:
    """Return a JWT's claims without verifying them. Any other text has none."""
    try:
        _, payload, _ = token.split(".")
        padding = "=" * (-len(payload) % 4)
        claims = load_json(urlsafe_b64decode(payload + padding))
    except ValueError:
        return {}
    return claims if isinstance(claims, dict) else {}


def bearer_token(headers: dict[str, str]) -> str:
    """Return the token in a result of `Credentials.headers`, or an empty string."""
    return Secret(headers.get("Authorization", "").removeprefix("Bearer "))


def has_expired(headers: dict[str, str]) -> bool:
    expiry = read_claims(bearer_token(headers)).get("exp")
    return isinstance(expiry, int | float) and expiry <= time.time()
