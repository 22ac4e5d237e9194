"""The result types of `Admin` agree with the OpenAPI schema."""

import re
from typing import Any, get_type_hints, is_typeddict

import msgspec
import pytest

from scalable.api.rest.views import pulsar_tools, replication_inbound
from scalable.api.rest.views.docs import openapi_schema
from scalable.client import Admin
from scalable.client.admin import results

Schema = dict[str, Any]
TAGS_WITHOUT_METHODS = {pulsar_tools.TAG, replication_inbound.TAG}


def shape(schema: Schema, components: Schema) -> Any:
    """Reduce a schema to its keys and types, without names, descriptions and bounds."""
    if "$ref" in schema:
        return shape(components[schema["$ref"].rpartition("/")[2]], components)
    if "anyOf" in schema:
        return tuple(sorted((shape(choice, components) for choice in schema["anyOf"]), key=str))
    if "properties" in schema:
        return {
            key if key in schema["required"] or "default" in value else f"{key}?": shape(value, components)
            for key, value in sorted(schema["properties"].items())
        }
    if schema.get("type") == "array":
        return [shape(schema.get("items") or schema.get("prefixItems", [{}])[0], components)]
    if schema.get("type") == "object":
        return {"*": shape(schema.get("additionalProperties", {}), components)}
    return str(schema.get("enum") or schema.get("type", "any"))


def response_shapes() -> dict[str, Any]:
    """Return the shape of each operation's JSON response, by the name of its `Admin` method."""
    document, shapes = openapi_schema(), {}
    for operation in (each for methods in document["paths"].values() for each in methods.values()):
        name = re.sub("(?=[A-Z])", "_", operation["operationId"]).lower()
        for status, response in operation["responses"].items():
            content = response.get("content", {}).get("application/json")
            if content and status.startswith("2") and TAGS_WITHOUT_METHODS.isdisjoint(operation["tags"]):
                is_preview = status == "200" and hasattr(Admin, f"preview_{name}")
                method = f"preview_{name}" if is_preview else name
                shapes[method] = shape(content["schema"], document["components"]["schemas"])
    return shapes


RESPONSES = response_shapes()
SHARED_METHODS = {"search_topics": "list_topic_summaries"}
CONVERTED_RESULT = {"export_checkpoint", "import_checkpoint"}
WITHOUT_RESULT = {"merge_pair", "report_load_history"}


@pytest.mark.parametrize("method", sorted(RESPONSES.keys() - WITHOUT_RESULT - CONVERTED_RESULT))
def test_result_type_matches_response(method: str) -> None:
    function = getattr(Admin, SHARED_METHODS.get(method, method))
    (schema,), components = msgspec.json.schema_components([get_type_hints(function)["return"]])
    result, response = shape(schema, components), RESPONSES[method]
    if isinstance(result, tuple):  # The method returns None for a response without a body.
        (result,) = (choice for choice in result if choice != "null")
    if isinstance(result, list) and isinstance(response, dict):  # The method returns the items of a page.
        (response,) = (value for value in response.values() if isinstance(value, list))
    assert result == response


def test_result_types_are_documented() -> None:
    assert [name for name, value in vars(results).items() if is_typeddict(value) and not value.__doc__] == []
