"""Support unions of classes, such as `Placed | Cancelled`.

msgspec refuses them unless each value contains a tag. In Avro, the record's name selects the class. This
module handles only the types that contain such a union, and leaves their other parts to msgspec.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from types import UnionType
from typing import (
    Annotated,
    Any,
    NamedTuple,
    NotRequired,
    Required,
    Union,
    get_args,
    get_origin,
    get_type_hints,
)

import msgspec
from msgspec import NODEFAULT, inspect
from typing_extensions import is_typeddict

Convert = Callable[[Any], Any]


class NamedRecord(dict[str, Any]):
    """A decoded record of a union. Its name selects its class, and its branch if it is sent again."""

    __slots__ = ("name",)
    name: str


def short_name(name: str) -> str:
    return name.rpartition(".")[2]


class _Field(NamedTuple):
    name: str
    encode_name: str
    hint: Any
    default: Any = NODEFAULT
    default_factory: Any = NODEFAULT


def _is_class(hint: Any) -> bool:
    return isinstance(hint, type) and (
        issubclass(hint, msgspec.Struct) or dataclasses.is_dataclass(hint) or is_typeddict(hint)
    )


def _list_fields(cls: Any) -> list[_Field]:
    if issubclass(cls, msgspec.Struct):
        return [
            _Field(each.name, each.encode_name, each.type, each.default, each.default_factory)
            for each in msgspec.structs.fields(cls)
        ]

    hints = get_type_hints(cls, include_extras=True)
    if is_typeddict(cls):
        return [_Field(name, name, hint) for name, hint in hints.items()]
    return [
        _Field(each.name, each.name, hints[each.name], each.default, each.default_factory)
        for each in dataclasses.fields(cls)
    ]


def _split(hint: Any) -> tuple[Any, tuple[Any, ...]]:
    """Return a type's origin and arguments, such as `list` and `(int,)`."""
    origin, arguments = get_origin(hint) or hint, get_args(hint)
    if origin in (Annotated, Required, NotRequired):
        return _split(arguments[0])
    if hasattr(hint, "__value__"):  # An alias from a `type` statement.
        return _split(hint.__value__)
    if origin in (Union, UnionType):
        return UnionType, tuple(dict.fromkeys(member for each in arguments for member in _list_members(each)))
    return origin, arguments


def _list_members(hint: Any) -> tuple[Any, ...]:
    """Unwrap a part of a union. Python does not flatten one such as `Annotated[A | B, ...] | None`."""
    origin, arguments = _split(hint)
    if origin is UnionType:
        return arguments
    return (origin if _is_class(origin) and not arguments else hint,)


def _has_union(root: Any) -> bool:
    hints = [root]
    for hint in hints:
        origin, arguments = _split(hint)
        if origin is UnionType and sum(map(_is_class, arguments)) > 1:
            return True
        parts = [field.hint for field in _list_fields(origin)] if _is_class(origin) else arguments
        hints += [each for each in parts if each not in hints]
    return False


def inspect_type(hint: Any, known: dict[type, inspect.Type]) -> inspect.Type:
    """Like msgspec's `type_info`. Raises TypeError."""
    try:
        return inspect.type_info(hint)
    except TypeError:
        origin, arguments = _split(hint)
        if not _has_union(hint) or not (origin in (UnionType, list, dict) or _is_class(origin)):
            raise

    parts = tuple(inspect_type(each, known) for each in arguments)
    if origin is UnionType:
        return inspect.UnionType(parts)
    if origin in (list, dict):
        return inspect.ListType(parts[0]) if origin is list else inspect.DictType(parts[0], parts[1])

    if origin not in known:
        known[origin] = info = inspect.DataclassType(origin, ())
        info.fields = tuple(
            inspect.Field(
                name, encode_name, inspect_type(part, known), default=default, default_factory=factory
            )
            for name, encode_name, part, default, factory in _list_fields(origin)
        )
    return known[origin]


def build_converter(value_type: Any, alternatives: Collection[str]) -> Convert:
    """Return a function that converts decoded values. `alternatives` names the records in their unions."""
    if not alternatives:
        return partial(msgspec.convert, type=value_type)
    return _Builder(alternatives).build(value_type)


class _Builder:
    def __init__(self, alternatives: Collection[str]) -> None:
        self._record_names = set(map(short_name, alternatives))
        self._classes: dict[type, Convert] = {}

    def build(self, hint: Any) -> Convert:
        origin, arguments = _split(hint)
        if _has_union(hint):
            if origin is UnionType:
                return self._build_union(hint, arguments)
            if _is_class(origin):
                return self._classes.get(origin) or self._build_class(origin)
            if origin in (dict, Mapping):
                key, item = map(self.build, arguments)
                return lambda value: {key(name): item(each) for name, each in value.items()}
            if origin in (list, Sequence) or arguments[1:] == (...,):
                item, collect = self.build(arguments[0]), tuple if origin is tuple else list
                return lambda value: collect(item(each) for each in msgspec.convert(value, list))
        return partial(msgspec.convert, type=hint)

    def _build_class(self, cls: Any) -> Convert:
        def convert(value: Any) -> Any:
            given = {name: read(value[key]) for name, key, read in fields if key in value}
            instance = cls(**{name: each for name, each in given.items() if name not in late})
            for name in late & given.keys():
                object.__setattr__(instance, name, given[name])
            return instance

        self._classes[cls] = convert  # A field can refer to it.

        fields = [(each.name, each.encode_name, self.build(each.hint)) for each in _list_fields(cls)]
        declared = dataclasses.fields(cls) if dataclasses.is_dataclass(cls) else ()
        late = {each.name for each in declared if not each.init}
        return convert

    def _build_union(self, hint: Any, members: tuple[Any, ...]) -> Convert:
        converters = {each: self.build(each) for each in members}
        fields = {cls: {each.encode_name for each in _list_fields(cls)} for cls in filter(_is_class, members)}
        unnamed = [cls for cls in fields if cls.__name__ not in self._record_names]
        lists = [each for each in members if _split(each)[0] in (list, Sequence, tuple)]
        maps = [each for each in members if _split(each)[0] in (dict, Mapping)]
        scalars = tuple(each for each in members if each not in (*fields, *lists, *maps))
        other: Any = Union[scalars] if scalars else hint  # noqa: UP007

        def convert(value: Any) -> Any:
            if isinstance(value, NamedRecord) and len(fields) > 1:
                found = [cls for cls in fields if cls.__name__ == short_name(value.name)]
                found = found or [cls for cls in unnamed if fields[cls] == value.keys()]
            elif isinstance(value, dict | list):
                found = lists if isinstance(value, list) else maps or list(fields)
            else:
                return msgspec.convert(value, other)
            if len(found) == 1:
                return converters[found[0]](value)
            try:
                return msgspec.convert(value, hint)  # The record can have msgspec's tag as a field.
            except TypeError as error:
                raise TypeError(f"one class of {hint} must have the name of the value's record") from error

        return convert
