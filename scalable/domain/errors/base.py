"""The base class of all errors, its JSON form and its categories."""

from collections.abc import Mapping
from inspect import get_annotations
from typing import Any, ClassVar, dataclass_transform

BY_CODE: dict[str, type[ScalableError]] = {}
"""The errors of this package. It never holds an application's subclasses."""

_MAX_FIELD_LENGTH = 1_000
"""Longer field values are truncated so that an error never echoes a large input."""


@dataclass_transform(kw_only_default=True, eq_default=False)
class ScalableError(Exception):
    """Base class for all Scalable Topics errors.

    A subclass declares its fields as annotations and accepts them as keyword arguments. They fill in its
    `message_template` and `hint_template`. Applications can subclass any error, and inherit its fields.

    Attributes:
        code: A stable identifier, such as `topic_not_found`.
        http_status: The status of a REST response with this error.
        close_code: The code with which this error closes a WebSocket. By default, 4000 plus the status.
        fields: The error's details by name. Each declared field is also an attribute.
        reason: A message that describes the failure.
        hint: A suggested remedy.
    """

    code: ClassVar[str] = ""
    http_status: ClassVar[int] = 500
    close_code: ClassVar[int] = 4500
    message_template: ClassVar[str] = ""
    hint_template: ClassVar[str] = ""
    _field_names: ClassVar[tuple[str, ...]] = ()
    fields: dict[str, Any]
    reason: str
    hint: str

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        declared = vars(cls)
        if "http_status" in declared and "close_code" not in declared:
            cls.close_code = 4000 + cls.http_status

        inherited_fields = [name for base in cls.__bases__ for name in getattr(base, "_field_names", ())]
        own_fields = [name for name, kind in get_annotations(cls).items() if "ClassVar" not in str(kind)]
        cls._field_names = tuple(dict.fromkeys(inherited_fields + own_fields))

        is_ours = cls.__module__.startswith(f"{__package__}.")
        if is_ours and "code" in declared:
            registered_class = BY_CODE.setdefault(cls.code, cls)
            if registered_class is not cls:
                raise TypeError(f"error code {cls.code!r} is used twice")

    def __init__(self, **fields: Any) -> None:
        truncated_fields = {name: _truncate(value) for name, value in fields.items()}
        self._set_fields({**self._defaults(), **truncated_fields})

        self.reason = self.message_template.format_map(self.fields)
        self.hint = self.hint_template.format_map(self.fields)
        super().__init__(self.reason)

    def __reduce__(self) -> tuple[Any, ...]:
        # By default, unpickling would pass `args` to `__init__`, which takes only keywords.
        return Exception.__new__, (type(self), *self.args), vars(self)

    @classmethod
    def field_names(cls) -> tuple[str, ...]:
        """Return the field names in declaration order."""
        return cls._field_names

    @classmethod
    def required_fields(cls) -> set[str]:
        """Return the names of the fields that have no default."""
        return set(cls.field_names()) - set(cls._defaults())

    @classmethod
    def _defaults(cls) -> dict[str, Any]:
        return {name: getattr(cls, name) for name in cls.field_names() if hasattr(cls, name)}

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
    if isinstance(value, str) and len(value) > _MAX_FIELD_LENGTH:
        return f"{value[:_MAX_FIELD_LENGTH]}…"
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
    error.reason = str(body.get("reason", error.reason))
    error.hint = str(body.get("hint", error.hint))
    error.args = (error.reason,)
    return error


# Categories, which supply the HTTP status. An error that fits none sets `http_status` itself.


class InvalidRequest(ScalableError):
    """The request is malformed. Sending it again cannot succeed."""

    http_status = 400


class NotAllowed(ScalableError):
    """The caller may not do this."""

    http_status = 403


class NotFound(ScalableError):
    """A resource does not exist."""

    http_status = 404


class Conflict(ScalableError):
    """The request conflicts with the current state of a resource."""

    http_status = 409


class PreconditionFailed(ScalableError):
    """The request is well formed, but a rule or a limit forbids it."""

    http_status = 412


class TooLarge(ScalableError):
    """A message, batch or frame exceeds a size limit."""

    http_status = 413


class TemporaryFailure(ScalableError):
    """The server cannot serve the request at the moment."""

    http_status = 503


# Failures of the server


class UnrecognisedError(ScalableError):
    """The response came from a proxy or a newer server."""

    code = "unrecognised"
    http_status = 502
    close_code = 4500
    message_template = "The server returned error {original_code!r}: {original_reason}"
    hint_template = "This client does not recognise the error. Upgrade it to match the server."
    original_code: str
    original_reason: str
    original_fields: dict[str, Any]


class Internal(ScalableError):
    code = "internal"
    http_status = 500
    message_template = "An internal server error occurred (reference {reference})."
    hint_template = "Retry the request. Search the server log for the reference to find the cause."
    reference: str


class Unavailable(TemporaryFailure):
    code = "unavailable"
    message_template = "The database is unreachable or a lock timed out (reference {reference})."
    hint_template = "Retry the request after a short delay."
    reference: str
