"""Put the product's variables in the pytest process back to their values after the import.

Many tests call the product directly, and so fill its caches, counters and registries. A *variable* here is
a name of a module or of a class. The snapshot finds all of them by itself, so a new cache needs no entry.

It follows collections and the product's own objects. It leaves out what must not be turned back:

* Constants: names in upper case, and frozen objects.
* The insides of other libraries' objects, such as loggers and the Celery application.
* A variable that holds a running thread or event loop, such as an executor, until that has ended.
"""

import asyncio
import importlib
import pkgutil
import sys
import threading
from collections.abc import Iterator, MutableMapping, MutableSequence, MutableSet
from contextlib import suppress
from contextvars import ContextVar, copy_context
from enum import Enum
from functools import cache
from itertools import chain
from operator import is_
from types import FunctionType, MemberDescriptorType
from typing import Any

PACKAGES = ("scalable", "tasks", "webui")
NOT_IMPORTED = ("scalable.beam", "scalable.spark", "scalable.outbox", "scalable.migrations")
"""These need other libraries or settings, or hold no state. They count if a test module imports them."""
COLLECTIONS = (MutableMapping, MutableSequence, MutableSet)
FUNCTIONS = (FunctionType, type(cache(print)))
COSTLY_CONSTANTS = ("openapi_schema", "_create_shared_context", "fingerprint")
"""These memoized functions keep their results, which are slow to compute and depend only on files."""


class ProcessSnapshot:
    """The values of all of the product's variables. Create it before the first test."""

    def __init__(self) -> None:
        # Importing a module later could add to a registry, and `restore` would undo that.
        for package in PACKAGES:
            _import_all(package)

        values = {id(value): value for value in _find_variables()}.values()
        self._memoized = [value for value in values if _is_memoized(value)]
        self._context_variables = [value for value in values if type(value) is ContextVar]
        self._context = copy_context()
        self._variables = [(value, copies) for value in values if (copies := _copy_parts(value))]

    def restore(self) -> None:
        for function in self._memoized:
            function.cache_clear()

        for variable in self._context_variables:
            with suppress(LookupError):  # It had no value, and Python cannot take one away.
                variable.set(self._context.run(variable.get))

        for value, copies in self._variables:
            changed = [copy for copy in copies if copy.has_changed()]
            if changed and not any(map(_is_running, _walk(value))):
                for copy in changed:
                    copy.restore()


class _SavedItems:
    """The items of a collection."""

    def __init__(self, collection: Any) -> None:
        self._collection = collection
        self._items = _list_items(collection)

    def has_changed(self) -> bool:
        return not _are_identical(self._items, _list_items(self._collection))

    def restore(self) -> None:
        self._collection.clear()
        if isinstance(self._collection, MutableMapping):
            for key, value in zip(self._items[::2], self._items[1::2], strict=True):
                self._collection[key] = value
        elif isinstance(self._collection, MutableSet):
            self._collection |= set(self._items)
        else:
            self._collection.extend(self._items)


class _SavedAttributes:
    """The attributes of an object."""

    def __init__(self, owner: object) -> None:
        self._owner = owner
        self._attributes = _read_attributes(owner)

    def has_changed(self) -> bool:
        current = _read_attributes(self._owner)
        return not _are_identical(list(self._attributes.values()), list(current.values()))

    def restore(self) -> None:
        for name in _read_attributes(self._owner).keys() - self._attributes.keys():
            delattr(self._owner, name)
        for name, value in self._attributes.items():
            setattr(self._owner, name, value)


def _import_all(name: str) -> None:
    module = importlib.import_module(name)
    for child in pkgutil.iter_modules(getattr(module, "__path__", ()), f"{name}."):
        if child.name not in NOT_IMPORTED and not child.name.endswith("__main__"):
            _import_all(child.name)


def _find_variables() -> Iterator[Any]:
    modules = [module for name, module in sys.modules.items() if _is_product(name)]
    for module in modules:
        for value in _read_variables(module):
            yield value
            if issubclass(type(value), type) and value.__module__ == module.__name__:
                yield from _read_variables(value)


def _read_variables(owner: object) -> list[Any]:
    """Python's own names, such as `__all__` and an enum's `_member_map_`, end in an underscore."""
    return [value for name, value in vars(owner).items() if not name.isupper() and not name.endswith("_")]


def _copy_parts(value: object) -> list[_SavedItems | _SavedAttributes]:
    copies: list[_SavedItems | _SavedAttributes] = []
    for part in _walk(value):
        if issubclass(type(part), COLLECTIONS):
            copies.append(_SavedItems(part))
        elif _has_own_state(type(part)):
            copies.append(_SavedAttributes(part))
    return copies


def _walk(root: object) -> Iterator[object]:
    """Yield a value and all that it holds. This asks for `type`, because `isinstance` wakes a lazy object."""
    waiting = [root]
    seen: dict[int, object] = {}
    while waiting:
        part = waiting.pop()
        if id(part) in seen:
            continue
        seen[id(part)] = part
        yield part

        if issubclass(type(part), (*COLLECTIONS, tuple)):
            waiting += _list_items(part)
        elif _has_own_state(type(part)):
            waiting += _read_attributes(part).values()


def _is_memoized(value: Any) -> bool:
    if type(value) not in FUNCTIONS or not hasattr(value, "cache_clear"):
        return False
    return _is_product(value.__module__) and value.__name__ not in COSTLY_CONSTANTS


def _is_running(part: Any) -> bool:
    if issubclass(type(part), threading.Thread):
        return bool(part.is_alive())
    return issubclass(type(part), asyncio.AbstractEventLoop) and not part.is_closed()


def _has_own_state(kind: type) -> bool:
    if not _is_product(kind.__module__):
        return kind is threading.Event

    options = getattr(kind, "__dataclass_params__", None) or getattr(kind, "__struct_config__", None)
    is_frozen = options is not None and options.frozen
    return not is_frozen and not issubclass(kind, (Enum, tuple, type))


def _is_product(module_name: str) -> bool:
    return module_name.partition(".")[0] in PACKAGES


def _list_items(collection: Any) -> list[Any]:
    """For a mapping, keys and values alternate."""
    if isinstance(collection, MutableMapping):
        return list(chain.from_iterable(collection.items()))
    return list(collection)


def _read_attributes(owner: object) -> dict[str, Any]:
    attributes = dict(getattr(owner, "__dict__", {}))
    kind: type = type(owner)
    for name in _list_slots(kind):
        if hasattr(owner, name):
            attributes[name] = getattr(owner, name)
    return attributes


@cache
def _list_slots(kind: type) -> list[str]:
    members = [member for base in kind.__mro__ for member in vars(base).values()]
    return [member.__name__ for member in members if type(member) is MemberDescriptorType]


def _are_identical(first: list[Any], second: list[Any]) -> bool:
    return len(first) == len(second) and all(map(is_, first, second))
