"""The place of a field in a document, for error messages."""

import json
import re
from collections.abc import Iterator
from contextlib import contextmanager

from scalable.domain.configuration.changes import Change
from scalable.domain.configuration.settings import SETTINGS
from scalable.domain.errors import InvalidDocument, ScalableError
from scalable.domain.names import TopicName

MAX_SHOWN_CHARACTERS = 300

Path = tuple[str, ...]


def format_path(path: Path) -> str:
    """Write a path as jq and yq do, such as `.topics."orders.v1".settings`."""
    keys = (key[:MAX_SHOWN_CHARACTERS] for key in path)
    return "." + ".".join(key if re.fullmatch(r"\w+", key) else json.dumps(key) for key in keys)


def invalid_at(path: Path, problem: str) -> InvalidDocument:
    return InvalidDocument(path=format_path(path), problem=problem)


@contextmanager
def errors_at(*path: str) -> Iterator[None]:
    """Turn the error of a validation into InvalidDocument."""
    try:
        yield
    except ScalableError as error:
        raise invalid_at(path, error.fields.get("problem") or error.reason.removesuffix(".")) from error


def find_path(change: Change) -> Path:
    """Return the field that asks for a change."""
    path: Path = ("topics", change.scope.name) if isinstance(change.scope, TopicName) else ()
    if change.role is not None:
        return (*path, "grants", change.role)

    if change.subscription is not None:
        path = (*path, "subscriptions", change.subscription)
    elif change.setting.name in SETTINGS:
        path = (*path, "settings")
    return path if change.is_creation else (*path, change.setting.name)
