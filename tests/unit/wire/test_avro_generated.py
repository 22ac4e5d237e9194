"""With generated schemas and values, Avro gives fastavro's bytes, and names the part that does not fit."""

import io
import random
import re
from itertools import count

import fastavro
import pytest

from scalable.client import Serializer

SCALARS = {
    "string": lambda rng: rng.choice(["", "é", "x" * 63, "x" * 64, "x" * 9_000]),
    "bytes": lambda rng: rng.randbytes(rng.randrange(4)),
    "boolean": lambda rng: rng.random() < 0.5,
    "int": lambda rng: rng.choice([0, -65, 2**31 - 1, -(2**31)]),
    "long": lambda rng: rng.choice([63, 64, 2**63 - 1, -(2**63)]),
    "double": lambda rng: rng.random(),
    "float": lambda rng: rng.randrange(9) / 4,
}


def generate_type(rng, names, depth=0):
    kinds = [*SCALARS, "enum", "fixed", *["record", "array", "map", "optional"] * 2 * (depth < 4)]
    match rng.choice(kinds) if depth else "record":
        case "record":
            fields = [{"name": f"f{n}", "type": generate_type(rng, names, depth + 1)} for n in range(3)]
            return {"type": "record", "name": f"T{next(names)}", "fields": fields}
        case "array":
            return {"type": "array", "items": generate_type(rng, names, depth + 1)}
        case "map":
            return {"type": "map", "values": generate_type(rng, names, depth + 1)}
        case "optional":
            inner = generate_type(rng, names, depth + 1)
            return inner if isinstance(inner, list) else rng.sample(["null", inner], 2)
        case "enum":
            return {"type": "enum", "name": f"T{next(names)}", "symbols": ["A", "B"]}
        case "fixed":
            return {"type": "fixed", "name": f"T{next(names)}", "size": 2}
        case scalar:
            return scalar


def generate_value(rng, node):
    match node:
        case list():
            return generate_value(rng, rng.choice(node))
        case {"fields": fields}:
            return {field["name"]: generate_value(rng, field["type"]) for field in fields}
        case {"items": items}:
            return [generate_value(rng, items) for _ in range(rng.randrange(3))]
        case {"values": values}:
            return {f"k{n}": generate_value(rng, values) for n in range(rng.randrange(3))}
        case {"symbols": symbols}:
            return rng.choice(symbols)
        case {"size": size}:
            return rng.randbytes(size)
    return None if node == "null" else SCALARS[node](rng)


def replace_part(rng, value, new):
    """Replace a random part of a value, and return its path."""
    key = rng.choice(list(value) if isinstance(value, dict) else range(len(value)))
    path = f".{key}" if isinstance(value, dict) else f"[{key}]"
    if isinstance(value[key], dict | list) and value[key] and rng.random() < 0.8:
        return path + replace_part(rng, value[key], new)
    value[key] = new
    return path


@pytest.mark.parametrize("seed", range(5))
def test_generated_values_match_fastavro_and_errors_name_their_field(seed):
    rng = random.Random(seed)
    for _ in range(30):
        schema = generate_type(rng, count())
        value = generate_value(rng, schema)
        serializer, expected = Serializer.avro(schema), io.BytesIO()
        fastavro.schemaless_writer(expected, schema, value)

        encoded = serializer.encode(value)
        assert (encoded, serializer.decode(encoded)) == (expected.getvalue(), value)
        if encoded:
            with pytest.raises(ValueError, match="shorter than its schema"):
                serializer.decode(encoded[:-1])

        path = replace_part(rng, value, object())
        with pytest.raises(ValueError, match=re.escape(f"the field {path[1:]} must be")):
            serializer.encode(value)
