"""Support unions of classes, such as `Placed | Cancelled`.

msgspec refuses them unless each value contains a tag. In Avro, the record's name selects the class. This
module handles only the types that contain such a union, and leaves their other parts to msgspec.
"""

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
            _Field(field.name, field.encode_name, field.type, field.default, field.default_factory)
            for field in msgspec.structs.fields(cls)
        ]

    hints = get_type_hints(cls, include_extras=True)
    if is_typeddict(cls):
        return [_Field(name, name, hint) for name, hint in hints.items()]
    return [
        _Field(field.name, field.name, hints[field.name], field.default, field.default_factory)
        for field in dataclasses.fields(cls)
    ]


def _split(hint: Any) -> tuple[Any, tuple[Any, ...]]:
    """Return a type's origin and arguments, such as `list` and `(int,)`."""
    origin = get_origin(hint) or hint
    arguments = get_args(hint)
    if origin in (Annotated, Required, NotRequired):
        return _split(arguments[0])
    if hasattr(hint, "__value__"):  # An alias from a `type` statement.
        return _split(hint.__value__)
    if origin in (Union, UnionType):
        members = [member for argument in arguments for member in _list_members(argument)]
        return UnionType, tuple(dict.fromkeys(members))
    return origin, arguments


def _get_origin(hint: Any) -> Any:
    origin, _ = _split(hint)
    return origin


def _list_members(hint: Any) -> tuple[Any, ...]:
    """Unwrap a part of a union. Python does not flatten one such as `Annotated[A | B, ...] | None`."""
    origin, arguments = _split(hint)
    if origin is UnionType:
        return arguments
    return (origin if _is_class(origin) and not arguments else hint,)


def _has_union(root: Any) -> bool:
    """Return whether a type contains a union of several classes, at any depth."""
    hints = [root]
    for hint in hints:  # The list grows during the loop.
        origin, arguments = _split(hint)
        if origin is UnionType and sum(map(_is_class, arguments)) > 1:
            return True
        parts = [field.hint for field in _list_fields(origin)] if _is_class(origin) else arguments
        hints += [part for part in parts if part not in hints]
    return False


def inspect_type(hint: Any, inspected_classes: dict[type, inspect.Type]) -> inspect.Type:
    """Like msgspec's `type_info`. Raises TypeError."""
    try:
        return inspect.type_info(hint)
    except TypeError:
        origin, arguments = _split(hint)
        is_supported = origin in (UnionType, list, dict) or _is_class(origin)
        if not _has_union(hint) or not is_supported:
            raise

    parts = tuple(inspect_type(argument, inspected_classes) for argument in arguments)
    if origin is UnionType:
        return inspect.UnionType(parts)
    if origin is list:
        return inspect.ListType(parts[0])
    if origin is dict:
        return inspect.DictType(parts[0], parts[1])

    if origin not in inspected_classes:
        info = inspect.DataclassType(origin, ())
        inspected_classes[origin] = info  # A field can refer to it.
        info.fields = tuple(
            inspect.Field(
                name,
                encode_name,
                inspect_type(part, inspected_classes),
                default=default,
                default_factory=factory,
            )
            for name, encode_name, part, default, factory in _list_fields(origin)
        )
    return inspected_classes[origin]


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
        if not _has_union(hint):
            return partial(msgspec.convert, type=hint)

        if origin is UnionType:
            return self._build_union(hint, arguments)
        if _is_class(origin):
            return self._classes.get(origin) or self._build_class(origin)

        if origin in (dict, Mapping):
            convert_key, convert_item = map(self.build, arguments)
            return lambda value: {convert_key(key): convert_item(item) for key, item in value.items()}

        is_variable_tuple = arguments[1:] == (...,)
        if origin in (list, Sequence) or is_variable_tuple:
            convert_item = self.build(arguments[0])
            collect = tuple if origin is tuple else list
            return lambda value: collect(convert_item(item) for item in msgspec.convert(value, list))

        return partial(msgspec.convert, type=hint)

    def _build_class(self, cls: Any) -> Convert:
        def convert(value: Any) -> Any:
            values = {name: read(value[key]) for name, key, read in fields if key in value}
            instance = cls(**{name: values[name] for name in values if name not in non_init_names})
            for name in non_init_names & values.keys():
                object.__setattr__(instance, name, values[name])
            return instance

        self._classes[cls] = convert  # A field can refer to it.

        fields = [(field.name, field.encode_name, self.build(field.hint)) for field in _list_fields(cls)]
        declared = dataclasses.fields(cls) if dataclasses.is_dataclass(cls) else ()
        non_init_names = {field.name for field in declared if not field.init}
        return convert

    def _build_union(self, hint: Any, members: tuple[Any, ...]) -> Convert:
        converters = {member: self.build(member) for member in members}
        classes = list(filter(_is_class, members))
        lists = [member for member in members if _get_origin(member) in (list, Sequence, tuple)]
        maps = [member for member in members if _get_origin(member) in (dict, Mapping)]
        scalars = tuple(member for member in members if member not in (*classes, *lists, *maps))
        scalar_hint: Any = Union[scalars] if scalars else hint  # noqa: UP007

        field_names = {cls: {field.encode_name for field in _list_fields(cls)} for cls in classes}
        unnamed_classes = [cls for cls in classes if cls.__name__ not in self._record_names]

        def convert(value: Any) -> Any:
            if isinstance(value, NamedRecord) and len(classes) > 1:
                candidates = [cls for cls in classes if cls.__name__ == short_name(value.name)]
                if not candidates:  # A class that has the name of no record can match by its fields.
                    candidates = [cls for cls in unnamed_classes if field_names[cls] == value.keys()]
            elif isinstance(value, list):
                candidates = lists
            elif isinstance(value, dict):
                candidates = maps or classes
            else:
                return msgspec.convert(value, scalar_hint)

            if len(candidates) == 1:
                return converters[candidates[0]](value)
            try:
                return msgspec.convert(value, hint)  # The record can have msgspec's tag as a field.
            except TypeError as error:
                raise TypeError(f"one class of {hint} must have the name of the value's record") from error

        return convert
