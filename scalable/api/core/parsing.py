"""Strict parsing of JSON bodies and query strings into msgspec types."""

import json
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import asdict
from functools import cache
from typing import Annotated, Any, TypeVar, get_args

import msgspec
from django.http import QueryDict
from msgspec import Meta

from scalable.api.core.json_limits import (
    MESSAGES,
    ORDINARY,
    JsonLimit,
    TooManyValues,
    check_limit,
    mask_backslashes,
    strip_message_values,
)
from scalable.domain.errors import InvalidParameter, MalformedBody, UnknownField
from scalable.domain.field_problems import describe_problem
from scalable.domain.strict_json import DuplicateKey, reject_duplicate_keys
from scalable.domain.unix_times import refuse_seconds
from scalable.wire.load import MAX_TIME_MS

TimeMs = Annotated[int, Meta(ge=0, le=MAX_TIME_MS, extra={"unit": "Unix milliseconds"})]
"""A point in time. As a query parameter, a value in seconds is refused."""

_UNKNOWN_FIELD = "Object contains unknown field"
_SEARCH_PARAMETERS = frozenset({"search", "topicSearch"})
"""Every list has its search under one of these names. Pasted names often have spaces around them."""
_INTEGER = re.compile(r"-?[0-9]+")
_LONE_SURROGATE = re.compile(rb"\\ud(?:[89ab]..(?!\\ud[c-f])|[c-f](?<!\\ud[89ab]..\\ud.))", re.IGNORECASE)
_Query = TypeVar("_Query", bound="Query")


class Body(msgspec.Struct, forbid_unknown_fields=True, kw_only=True, rename="camel"):
    """Base class of JSON request bodies."""


class Query(msgspec.Struct, forbid_unknown_fields=True, kw_only=True, rename="camel"):
    """Base class of query parameter sets."""


def read_body(data: bytes, shape: Any, limit: JsonLimit = ORDINARY) -> Any:
    """Decode JSON into `shape`. Raises MalformedBody or UnknownField."""
    with _translate_errors(data, shape):
        parsed_part = strip_message_values(data) if limit.has_messages else data
        check_limit(parsed_part, limit)
        body = msgspec.json.decode(data, type=shape)
        _KEY_CHECKER.decode(parsed_part.decode())  # Raises DuplicateKey.
        return body


def split_messages(data: bytes, shape: Any) -> Any:
    """Decode an array into `shape`, a list of `Raw`. This builds no keys, so their limit does not apply."""
    with _translate_errors(data, shape):
        check_limit(strip_message_values(data), MESSAGES._replace(keys=MESSAGES.values))
        return msgspec.json.decode(data, type=shape)


@contextmanager
def _translate_errors(data: bytes, shape: Any) -> Iterator[None]:
    try:
        yield
    except msgspec.ValidationError as error:
        _raise_unknown_field(error, shape)
        raise MalformedBody(**asdict(describe_problem(error))) from error
    except msgspec.DecodeError as error:
        # msgspec misreports a lone surrogate as truncated input. After the last quote, that is true.
        if _LONE_SURROGATE.search(mask_backslashes(data), endpos=data.rfind(b'"')):
            raise MalformedBody(problem="a string contains half of a surrogate pair") from error
        raise MalformedBody(problem=str(error)) from error
    except (UnicodeDecodeError, RecursionError, DuplicateKey, TooManyValues) as error:
        raise MalformedBody(problem=str(error)) from error


# Only the keys matter. A Python function for the numbers also lets other threads run during a long parse.
_KEY_CHECKER = json.JSONDecoder(
    object_pairs_hook=reject_duplicate_keys, parse_int=lambda _: 0, parse_float=lambda _: 0, strict=False
)


def read_query(parameters: QueryDict, shape: type[_Query]) -> _Query:
    """Convert query parameters into `shape`. Raises InvalidParameter or UnknownField."""
    list_names = {field.encode_name for field in _list_fields(shape) if field.type == list[str]}
    values: dict[str, Any] = {}
    for name, occurrences in parameters.lists():
        if name not in list_names and len(occurrences) > 1:
            raise InvalidParameter(parameter=name, value=occurrences[:10], problem="it must not be repeated")
        values[name] = occurrences if name in list_names else occurrences[0]
        if name in _SEARCH_PARAMETERS:
            values[name] = values[name].strip()

    _reject_coercions(values, shape)
    try:
        query = msgspec.convert(values, shape, strict=False)
    except msgspec.ValidationError as error:
        _raise_unknown_field(error, shape)
        found = describe_problem(error)
        raise InvalidParameter(
            parameter=found.field,
            value=str(values.get(found.field, ""))[:100],
            problem=found.problem,
            rule=found.rule,
            limit=found.limit,
        ) from error

    for field in _list_fields(shape):
        if field.encode_name in values and TimeMs in (field.type, *get_args(field.type)):
            refuse_seconds(field.encode_name, getattr(query, field.name))
    return query


_list_fields = cache(msgspec.structs.fields)  # It evaluates the annotations on every call.


def _reject_coercions(values: Mapping[str, Any], shape: type[Query]) -> None:
    """Reject values that msgspec would coerce: `null`, and `5.0` or `5e0` for an integer."""
    for field in _list_fields(shape):
        value = values.get(field.encode_name)
        if not isinstance(value, str):
            continue

        if value.lower() == "null" and type(None) in get_args(field.type):
            raise InvalidParameter(parameter=field.encode_name, value=value, problem="it cannot be null")
        if _is_integer(field.type) and not _INTEGER.fullmatch(value):
            problem = "it must be an integer"
            raise InvalidParameter(parameter=field.encode_name, value=value[:100], problem=problem)


def _is_integer(kind: Any) -> bool:
    """Return whether a type is an integer, possibly constrained or optional."""
    return kind is int or any(map(_is_integer, get_args(kind)))


def _raise_unknown_field(error: msgspec.ValidationError, shape: Any) -> None:
    if not str(error).startswith(_UNKNOWN_FIELD):
        return

    unknown_name = str(error).split("`")[1][:100]
    known_names = [field.encode_name for field in msgspec.structs.fields(shape)]
    raise UnknownField(field=unknown_name, known=known_names) from error
