"""Read and write YAML that stands for a JSON value. The console reads and writes the same files."""

import json
import math
import re
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import yaml

from scalable.domain.configuration.documents.paths import format_path
from scalable.domain.strict_json import DuplicateKey, unique_keys

MAX_CHARACTERS = 8_000_000
"""The limit for a file, and for its content once the aliases are expanded."""
MAX_VALUES = 500_000
MAX_DEPTH = 20

_TAG = "tag:yaml.org,2002:"
_PLAIN_VALUES = {
    "null": r"~|null|Null|NULL|",
    "bool": r"true|True|TRUE|false|False|FALSE",
    "int": r"[-+]?[0-9]+",
    "float": r"[-+]?(\.[0-9]+|[0-9]+(\.[0-9]*)?)([eE][-+]?[0-9]+)?",
    "merge": r"<<",
}
"""As in YAML 1.2. PyYAML follows 1.1, where `no` is false, `010` is 8 and `1:30` is 90."""
_ALLOWED_TAGS = {_TAG + name for name in (*_PLAIN_VALUES, "str", "seq", "map")}


class _Loader(yaml.SafeLoader):
    yaml_implicit_resolvers: dict[Any, Any] = {}


class _Dumper(yaml.SafeDumper):
    """Quotes each text that either version of YAML would read as something else."""

    def ignore_aliases(self, data: Any) -> bool:
        return True


for _name, _pattern in _PLAIN_VALUES.items():
    yaml.add_implicit_resolver(_TAG + _name, re.compile(rf"({_pattern})\Z"), None, _Loader, _Dumper)


def _construct_decimal(loader: _Loader, node: yaml.ScalarNode) -> int:
    return int(loader.construct_scalar(node))


def _represent_text(dumper: _Dumper, text: str) -> yaml.Node:
    # The versions also disagree about octal numbers, and about which characters break a line.
    needs_quotes = text.startswith("0o") or not text.isprintable()
    return dumper.represent_scalar(f"{_TAG}str", text, style='"' if needs_quotes else None)


_Loader.add_constructor(f"{_TAG}int", _construct_decimal)
_Dumper.add_representer(str, _represent_text)


def dump(value: Any) -> str:
    return yaml.dump(value, Dumper=_Dumper, sort_keys=False, allow_unicode=True, width=math.inf)


def load(text: str) -> Any:
    """Parse YAML or JSON. Raises ValueError, whose message says where the mistake is."""
    if len(text) > MAX_CHARACTERS:
        raise ValueError(f"the file has more than {MAX_CHARACTERS:,} characters")

    try:
        value = _parse(text)
    except (yaml.YAMLError, KeyError) as error:  # PyYAML raises KeyError for `!!bool maybe`.
        raise ValueError(str(error)) from error
    except RecursionError:
        raise ValueError("the file is nested too deeply") from None

    json.dumps(value, allow_nan=False, ensure_ascii=False).encode()  # Refuses infinity and lone surrogates.
    return value


def _parse(text: str) -> Any:
    # PyYAML misreads JSON's tabs and surrogate pairs. It is better at saying where a mistake is.
    with suppress(json.JSONDecodeError, DuplicateKey):
        return json.loads(text, object_pairs_hook=unique_keys)

    root = yaml.compose(text, _Loader)
    if root is None:
        raise ValueError("the file is empty")

    # A few lines of aliases can stand for billions of values, so measure before anything expands them.
    characters = 0
    for values, node in enumerate(_walk(root, ()), start=1):
        characters += len(node.value)
        if values > MAX_VALUES or characters > MAX_CHARACTERS:
            raise ValueError("the file is too large once its aliases are expanded")

    return yaml.load(text, _Loader)


def _walk(node: yaml.Node, path: tuple[str, ...]) -> Iterator[yaml.Node]:
    """Yield each key and value as often as it is used. Raise ValueError for what JSON cannot express."""
    if len(path) > MAX_DEPTH:
        raise _mistake(node, path[:1], "it is nested too deeply")
    if node.tag not in _ALLOWED_TAGS:
        raise _mistake(node, path, f"the tag {node.tag} is not allowed")
    yield node

    if isinstance(node, yaml.SequenceNode):
        for index, item in enumerate(node.value):
            yield from _walk(item, (*path, str(index)))
    elif isinstance(node, yaml.MappingNode):
        _check_keys(node, path)
        for key, value in node.value:
            yield key
            yield from _walk(value, (*path, key.value))


def _check_keys(node: yaml.MappingNode, path: tuple[str, ...]) -> None:
    seen = set()
    for key, _ in node.value:
        if not isinstance(key, yaml.ScalarNode) or key.tag not in {f"{_TAG}str", f"{_TAG}merge"}:
            raise _mistake(key, path, "a key must be text, so put it in quotes")
        if key.value in seen:
            raise _mistake(key, (*path, key.value), "the key appears twice")
        seen.add(key.value)


def _mistake(node: yaml.Node, path: tuple[str, ...], problem: str) -> ValueError:
    return ValueError(f"{format_path(path)} in line {node.start_mark.line + 1}: {problem}")
