"""Read the values of one Avro definition as those of another.

fastavro resolves fields, numbers and symbols. But it takes the first branch of a union that could fit, does
not tell which one that was, and ignores the reader's logical types. It therefore gets two simplified schemas,
in which each branch has one counterpart. One pass over its result then adds defaults and logical types.
"""

from collections import Counter
from collections.abc import Iterator
from copy import deepcopy
from functools import partial
from itertools import count
from typing import IO, Any

import fastavro
from fastavro.read import LOGICAL_READERS, SchemaResolutionError

from scalable.wire.schemas.avro.classes import Convert, NamedRecord, short_name
from scalable.wire.schemas.avro.definitions import RECORDS, Definition, check_decimal, is_choice

_NAMED = (*RECORDS, "enum", "fixed")
_PROMOTIONS = {
    "int": ("long", "double", "float"),
    "long": ("double", "float"),
    "float": ("double",),
    "string": ("bytes",),
    "bytes": ("string",),
}
"""The types that can read each type, the most exact first."""
_LOGICAL_TYPES = {*LOGICAL_READERS, "long-timestamp-nanos", "long-local-timestamp-nanos"}
_DEFAULT_TYPES: dict[str, tuple[type, ...]] = {
    "null": (type(None),),
    "boolean": (bool,),
    "array": (list,),
    **dict.fromkeys(["int", "long"], (int,)),
    **dict.fromkeys(["float", "double"], (int, float)),
    **dict.fromkeys(["string", "enum"], (str,)),
    **dict.fromkeys(["bytes", "fixed"], (str, bytes)),
    **dict.fromkeys(["map", *RECORDS], (dict,)),
}
_FIELDS_PER_RECORD = 8
"""So many fields take about the memory of one small dict."""


class Resolution:
    """How a reader gets a writer's values. A problem affects only the values that contain its field.

    Attributes:
        failures: Why some values cannot be read.
        changes: The logical types that differ, so that a client can misread a value or fail.
        default_costs: The memory of the defaults that each of the writer's records gets, counted in records.
    """

    def __init__(self, *, writer: Definition, reader: Definition) -> None:
        self.failures: list[str] = []
        self.changes: list[str] = []
        self.default_costs: dict[str, float] = {}

        self._writer = writer
        self._reader = reader
        self._numbers = count()
        self._names: dict[str, str] = {}
        self._pairs: dict[tuple[str, str], tuple[str, Convert]] = {}

        self._written = fastavro.parse_schema(self._wrap(self._simplify(writer.root), "root"))
        expected, self._convert = self._pair(writer.root, reader.root, "the value")
        self._expected = fastavro.parse_schema(self._wrap(expected, "root"))

    def read(self, source: IO[bytes]) -> Any:
        try:
            resolved: Any = fastavro.schemaless_reader(source, self._written, self._expected)
        except SchemaResolutionError as error:  # Its text quotes the simplified schemas.
            raise ValueError(", or ".join(self.failures[:5])) from error
        return self._convert(resolved["root"])

    def _declare(self, kind: str, name: str, **attributes: object) -> dict[str, Any]:
        """A new namespace makes the type unique. fastavro matches types by the rest of their names."""
        return {"type": kind, "name": f"n{next(self._numbers)}.{name}", **attributes}

    def _wrap(self, node: Any, label: str) -> dict[str, Any]:
        """A record of one field has the bytes of that field, and is read as `{label: value}`."""
        return self._declare("record", label, fields=[{"name": label, "type": node}])

    def _simplify(self, node: Any) -> Any:
        """Return a writer's type without logical types, and with a label on each branch of a choice."""
        kind, node = self._writer.resolve(node)
        if kind == "union":
            return self._join(node, dict(enumerate(map(self._simplify, node))))

        if kind in {"array", "map"}:
            part = "items" if kind == "array" else "values"
            return {"type": kind, part: self._simplify(node[part])}
        if kind not in _NAMED:
            return kind

        if node["name"] in self._names:
            return self._names[node["name"]]
        simple = self._copy_named(node)
        self._names[node["name"]] = simple["name"]
        if kind in RECORDS:
            simple["fields"] = [
                {"name": field["name"], "type": self._simplify(field["type"])} for field in node["fields"]
            ]
        return simple

    def _copy_named(self, node: Any) -> dict[str, Any]:
        attributes = {key: node[key] for key in ("size", "symbols", "default") if key in node}
        return self._declare(node["type"], "Named", **attributes)

    def _join(self, union: list[Any], branches: dict[int, Any]) -> list[Any]:
        if is_choice(union):
            return [self._wrap(branch, f"b{index}") for index, branch in branches.items()]
        return list(branches.values())

    def _pair(self, written: Any, expected: Any, place: str) -> tuple[Any, Convert]:
        """Return the type as which fastavro reads `written`, and the function that finishes its result."""
        sources = _list_branches(self._writer, written)
        targets = _list_branches(self._reader, expected)

        types = {}
        converters = {}
        for index, (source, target) in enumerate(zip(sources, _match(sources, targets), strict=True)):
            if target is None:
                expected_types = " or ".join(map(_describe, targets[:5]))
                self.failures.append(
                    f"{place} is written as {_describe(source)}, but read as {expected_types}"
                )
            else:
                types[index], converters[index] = self._pair_branch(source, target, place)

        if not types:  # fastavro would take an empty union to mean no resolution.
            return self._declare("record", "Unreadable", fields=[]), _keep
        if not isinstance(written, list):
            return types[0], converters[0]

        if is_choice(written):
            by_label = {f"b{index}": converter for index, converter in converters.items()}
            return self._join(written, types), partial(_convert_choice, by_label)

        # An optional type has at most one branch besides null.
        non_null_indexes = [index for index in converters if written[index] != "null"]
        convert = converters[non_null_indexes[0]] if non_null_indexes else _keep
        return self._join(written, types), lambda value: None if value is None else convert(value)

    def _pair_branch(self, source: Any, target: Any, place: str) -> tuple[Any, Convert]:
        kind = target["type"]
        if kind in RECORDS:
            return self._pairs.get((source["name"], target["name"])) or self._pair_records(source, target)
        if kind == "array":
            items, convert = self._pair(source["items"], target["items"], place)
            return {"type": kind, "items": items}, lambda value: [convert(item) for item in value]
        if kind == "map":
            values, convert = self._pair(source["values"], target["values"], place)
            return {"type": kind, "values": values}, lambda value: {key: convert(value[key]) for key in value}

        if kind == "fixed" and source["size"] != target["size"]:
            self.failures.append(f"{place} has another size")
        if kind == "enum" and "default" not in target:
            has_unknown_symbol = any(symbol not in target["symbols"] for symbol in source["symbols"])
            if has_unknown_symbol:
                self.failures.append(f"{place} has an unknown symbol")

        simple = self._copy_named(target) if kind in _NAMED else kind
        return simple, self._pair_logical(source, target, place)

    def _pair_logical(self, source: Any, target: Any, place: str) -> Convert:
        if not _keeps_meaning(source, target):
            self.changes.append(f"{place} is written as {_describe(source)}, but read as {_describe(target)}")
        if not _get_logical_type(target):
            return _keep
        # Only the writer knows the unit of a time, or the scale of a decimal.
        return partial(_read_logical, source if _get_logical_type(source) else target)

    def _pair_records(self, source: Any, target: Any) -> tuple[Any, Convert]:
        simple: dict[str, Any] = self._copy_named(target) | {"fields": []}
        converters: dict[str, Convert] = {}
        defaults: dict[str, Any] = {}
        names = [field["name"] for field in target["fields"]]

        def convert(value: Any) -> Any:
            record = self._create_record(target)
            for name in names:
                record[name] = converters[name](value[name]) if name in value else deepcopy(defaults[name])
            return record

        self._pairs[source["name"], target["name"]] = simple["name"], convert  # A field can refer to it.

        for field, written in _match_fields(source, target):
            name = field["name"]
            place = f"the field {target['name']}.{name}"
            if written:
                node, converters[name] = self._pair(written["type"], field["type"], place)
                simple["fields"].append({"name": name, "type": node, "aliases": [written["name"]]})
                continue

            try:
                defaults[name] = self._read_default(field["type"], field["default"])
            except LookupError, ValueError, ArithmeticError:
                self.failures.append(f"{place} is not written, and has no valid default")
                simple["fields"].append({"name": name, "type": "null"})  # fastavro will miss it.

        cost = sum(map(_estimate_cost, defaults.values()))
        self.default_costs[source["name"]] = max(cost, self.default_costs.get(source["name"], 0))
        return simple, convert

    def _create_record(self, node: Any) -> dict[str, Any]:
        if node["name"] not in self._reader.alternatives:
            return {}
        record = NamedRecord()
        record.name = node["name"]
        return record

    def _read_default(self, node: Any, default: Any) -> Any:
        branches = _list_branches(self._reader, node)
        node = next((branch for branch in branches if _is_default_of(branch, default)), branches[0])
        kind = node["type"]

        if kind in {"float", "double"} and isinstance(default, int | float | str):
            return float(default)  # JSON has NaN only as a string.
        if not _is_default_of(node, default):
            raise ValueError

        if kind == "array":
            return [self._read_default(node["items"], item) for item in default]
        if kind == "map":
            return {key: self._read_default(node["values"], item) for key, item in default.items()}

        if kind in RECORDS:
            record = self._create_record(node)
            for field in node["fields"]:
                given = default.get(field["name"], field.get("default"))
                record[field["name"]] = self._read_default(field["type"], given)
            return record

        is_text = kind in {"bytes", "fixed"} and isinstance(default, str)
        return _read_logical(node, default.encode("latin-1") if is_text else default)


def _keep(value: Any) -> Any:
    return value


def _convert_choice(converters: dict[str, Convert], labelled: dict[str, Any]) -> Any:
    label, value = labelled.popitem()
    return converters[label](value)


def _is_default_of(node: Any, default: object) -> bool:
    kind = node["type"]
    return type(default) in _DEFAULT_TYPES[kind] and (kind != "enum" or default in node["symbols"])


def _estimate_cost(value: object) -> float:
    if isinstance(value, dict | list):
        return 1 + sum(map(_estimate_cost, value.values() if isinstance(value, dict) else value))
    return 1 / _FIELDS_PER_RECORD


# Counterparts


def _list_branches(definition: Definition, node: Any) -> list[Any]:
    """Return the attributes of each branch. A type that is not a union has one."""
    branches = list(map(definition.resolve, node if isinstance(node, list) else [node]))
    names = {attributes["name"] if kind in _NAMED else (kind,) for kind, attributes in branches}
    if len(names) < len(branches) or ("union",) in names:
        raise ValueError("a union contains another union, or the same type twice")
    return [attributes or {"type": kind} for kind, attributes in branches]


def _match(sources: list[Any], targets: list[Any]) -> Iterator[Any]:
    """Yield the reader's branch for each of the writer's, or None."""
    kind_counts = Counter(source["type"] for source in sources)
    name_counts = Counter(short_name(source["name"]) for source in sources if source["type"] in _NAMED)

    for source in sources:
        kind = source["type"]
        candidates = []
        for readable_kind in (kind, *_PROMOTIONS.get(kind, ())):
            candidates += [target for target in targets if target["type"] == readable_kind]

        # As in Pulsar, a record may change its name, unless the name selects a branch.
        is_only_record = kind in RECORDS and kind_counts[kind] == len(candidates) == 1
        if kind in _NAMED and not is_only_record:
            has_unique_name = name_counts[short_name(source["name"])] == 1
            yield _find_named(source["name"], candidates, may_move=has_unique_name)
        else:
            yield next(iter(candidates), None)


def _find_named(name: str, targets: list[Any], *, may_move: bool) -> Any:
    """Return the only target with this name or alias. If the type `may_move`, its namespace can differ."""
    matches = [target for target in targets if target["name"] == name]
    if not matches:
        matches = [target for target in targets if name in target.get("aliases", ())]
    if not matches and may_move:
        name = short_name(name)
        matches = [
            target for target in targets if name in (short_name(target["name"]), *target.get("aliases", ()))
        ]

    return matches[0] if len(matches) == 1 else None


def _match_fields(source: Any, target: Any) -> Iterator[tuple[Any, Any]]:
    """Yield each of the reader's fields with the writer's, or None. A name takes precedence over an alias."""
    unused = {field["name"]: field for field in source["fields"]}
    namesakes = [unused.pop(field["name"], None) for field in target["fields"]]

    for field, namesake in zip(target["fields"], namesakes, strict=True):
        if namesake:
            yield field, namesake
        else:
            alias = next((alias for alias in field.get("aliases", ()) if alias in unused), None)
            yield field, None if alias is None else unused.pop(alias)


# Logical types


def _get_logical_type(node: Any) -> str | None:
    """Avro ignores a logical type that it does not know."""
    name: str | None = node.get("logicalType")
    return name if f"{node['type']}-{name}" in _LOGICAL_TYPES else None


def _keeps_meaning(source: Any, target: Any) -> bool:
    written = _get_logical_type(source)
    expected = _get_logical_type(target)
    if written == expected == "decimal":
        has_room = source.get("precision", 0) <= target.get("precision", 0)
        return bool(has_room and source.get("scale", 0) == target.get("scale", 0))
    return written == expected or (written, expected) == ("uuid", None)


def _read_logical(node: Any, value: Any) -> Any:
    if (name := _get_logical_type(node)) == "decimal":
        check_decimal(value, node)
    read = LOGICAL_READERS.get(f"{node['type']}-{name}")
    return read(value, node, None) if read else value


def _describe(node: Any) -> str:
    if (logical := _get_logical_type(node)) == "decimal":
        return f"decimal({node.get('precision')}, {node.get('scale', 0)})"
    return str(logical or node.get("name", node["type"]))
