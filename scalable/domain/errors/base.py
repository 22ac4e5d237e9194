"""The error base class and its JSON form.

The first paragraph of a subclass's docstring is the message template that users see, and `hint_template`
is the remedy. Both are formatted with the error's fields. The API maps each code to an HTTP status or a
WebSocket close code, and the SDK rebuilds the same class from the JSON form.
"""

from __future__ import annotations

from collections.abc import Mapping
from inspect import get_annotations
from typing import Any, ClassVar, dataclass_transform

BY_CODE: dict[str, type[ScalableError]] = {}
SKIP_CORRUPT_HINT = (
    "To drop a corrupt or lost batch for all readers, "
    "run `scalable-topics messages skip-corrupt TOPIC {segment_id} {offset}`."
)

MAX_FIELD_LENGTH = 1_000
"""Longer field values are truncated so that an error never echoes a large input."""


@dataclass_transform(kw_only_default=True, eq_default=False)
class ScalableError(Exception):
    """Base class for all Scalable Topics errors.

    A subclass declares its fields as annotations and accepts them as keyword arguments.

    Attributes:
        code: A stable identifier, such as `topic_not_found`.
        fields: The error's details by name. Each declared field is also an attribute.
        reason: A message that describes the failure.
        hint: A suggested remedy.
    """

    code: ClassVar[str] = ""
    hint_template: ClassVar[str] = ""
    fields: dict[str, Any]
    reason: str
    hint: str

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        if cls.code in BY_CODE:
            raise TypeError(f"error code {cls.code!r} is used twice")
        BY_CODE[cls.code] = cls

    def __init__(self, **fields: Any) -> None:
        self._set_fields({**self._defaults(), **{name: _truncate(value) for name, value in fields.items()}})
        template = " ".join((type(self).__doc__ or self.code).split("\n\n")[0].split())
        self.reason = template.format_map(self.fields)
        self.hint = self.hint_template.format_map(self.fields)
        super().__init__(self.reason)

    def __reduce__(self) -> tuple[Any, ...]:
        return error_from_json, (self.to_json(),)

    @classmethod
    def field_names(cls) -> tuple[str, ...]:
        """Return the field names in declaration order."""
        return tuple(get_annotations(cls)) if cls is not ScalableError else ()

    @classmethod
    def required_fields(cls) -> set[str]:
        """Return the names of the fields that have no default."""
        return set(cls.field_names()) - set(cls._defaults())

    @classmethod
    def _defaults(cls) -> dict[str, Any]:
        return {name: cls.__dict__[name] for name in cls.field_names() if name in cls.__dict__}

    def _set_fields(self, fields: dict[str, Any]) -> None:
        mismatched = set(fields) ^ set(self.field_names())
        if mismatched:
            raise TypeError(f"{type(self).__name__}: missing or unknown fields {sorted(mismatched)}")
        self.fields = fields
        for name, value in fields.items():
            setattr(self, name, value)

    def to_json(self) -> dict[str, Any]:
        """Return the body used in REST error responses and error frames."""
        return {"code": self.code, "reason": self.reason, "fields": self.fields, "hint": self.hint}


def _truncate(value: Any) -> Any:
    """Truncate a long string, or each long string in a list."""
    if isinstance(value, str) and len(value) > MAX_FIELD_LENGTH:
        return f"{value[:MAX_FIELD_LENGTH]}…"
    return [_truncate(item) for item in value] if isinstance(value, list) else value


def error_from_json(body: Mapping[str, Any]) -> ScalableError:
    """Rebuild an error from its JSON form.

    An unknown code or a missing required field results in `UnrecognisedError`. Unknown fields, which a
    newer server may add, are preserved in `fields`.
    """
    error_class = BY_CODE.get(str(body.get("code", "")))
    fields = dict(body.get("fields") or {})
    if error_class is None or not error_class.required_fields() <= set(fields):
        return UnrecognisedError(
            original_code=str(body.get("code", "")),
            original_reason=str(body.get("reason", "")),
            original_fields=fields,
        )
    error = error_class(**{name: fields[name] for name in error_class.field_names() if name in fields})
    error.fields |= fields
    error.reason, error.hint = str(body.get("reason", error.reason)), str(body.get("hint", error.hint))
    error.args = (error.reason,)
    return error


class UnrecognisedError(ScalableError):
    """The server returned error {original_code!r}: {original_reason}"""

    code = "unrecognised"
    hint_template = "This client does not recognise the error. Upgrade it to match the server."
    original_code: str
    original_reason: str
    original_fields: dict[str, Any]


class Internal(ScalableError):
    """An internal server error occurred (reference {reference})."""

    code = "internal"
    hint_template = "Retry the request. Search the server log for the reference to find the cause."
    reference: str


class Unavailable(ScalableError):
    """The database is unreachable or a lock timed out (reference {reference})."""

    code = "unavailable"
    hint_template = "Retry the request after a short delay."
    reference: str
