"""The OpenAPI schema matches the server's behaviour."""

import inspect
import re
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import combinations
from pathlib import Path
from typing import is_typeddict

import httpx
import pytest

from scalable.api.core.parsing import Body
from scalable.api.rest.openapi import openapi_schema
from scalable.api.rest.urls import ENDPOINTS, urlpatterns
from scalable.api.rest.view import EndpointView
from scalable.wire import rest
from tests.support.processes import ProcessFactory
from tests.support.rest.client import Rest
from tests.support.ws.peers import rest as call

UNDESCRIBED = {"openapi"}
RUN_SECONDS = 900

CONFIGURATION = """
[parameters]
"path.tenant" = "public"
"path.namespace" = "default"
"path.topic" = "orders"
"path.segment_id" = 1
"path.other_segment_id" = 2
"path.descriptor" = "8000-bfff-2"
"path.subscription" = "s"

[phases.coverage]
unexpected-methods = ["PATCH"]

# Do not delete the resources that other requests need.
[[operations]]
include-operation-id = [
    "deleteTopic", "deleteNamespace", "deleteTenant", "deleteSubscription",
    "deleteClassicTopic", "deletePartitionedTopic", "deleteClassicSubscription",
]
[operations.parameters]
"path.tenant" = "gone"
"path.topic" = "gone"
"path.subscription" = "gone"
"""


def test_schema_lists_every_endpoint_and_response() -> None:
    paths = openapi_schema()["paths"]
    for pattern in urlpatterns:
        view = getattr(pattern.callback, "view_class", None)
        assert view is not None
        assert issubclass(view, EndpointView)
        if pattern.name in UNDESCRIBED:
            continue
        path = "/" + re.sub(r"<str:(\w+)>", r"{\1}", str(pattern.pattern))
        for method, endpoint in view.endpoints.items():
            responses = paths[path][method.lower()]["responses"]
            expected = {str(status) for status in endpoint.responses}
            expected |= {str(error.http_status) for error in endpoint.errors}
            assert ("415" in responses) == (endpoint.body is not None), (method, path)
            assert expected <= set(responses), (method, path)
            for error in endpoint.errors:
                assert f"`{error.code}`" in responses[str(error.http_status)]["description"]


def test_405_and_415_match_schema(db: None) -> None:
    path = "/admin/v2/scalable/public/default/typed"
    response = Rest().call("PUT", path, b"a=1", Content_Type="text/plain")
    assert (response.status_code, response.json()["code"]) == (415, "malformed_body")
    assert 'must be UTF-8 JSON, not "text/plain"' in response.json()["reason"]
    response = Rest().call("PATCH", path)
    described = openapi_schema()["paths"]["/admin/v2/scalable/{tenant}/{namespace}/{topic}"]
    assert response.status_code == 405
    assert {method.lower() for method in response["Allow"].split(", ")} - {"head", "options"} == set(
        described
    )
    assert "405" in openapi_schema()["info"]["description"]


def test_operation_ids_are_unique() -> None:
    names = [endpoint.operation_id for endpoint in ENDPOINTS]
    assert len(names) == len(set(names))


def test_no_path_matches_two_routes() -> None:
    routes = [str(pattern.pattern).split("/") for pattern in urlpatterns]
    for first, second in combinations(routes, 2):
        if len(first) == len(second):
            parts = zip(first, second, strict=True)
            assert any(a != b and "<" not in a + b for a, b in parts), (first, second)


def test_parameters_are_not_nullable() -> None:
    paths = openapi_schema()["paths"]
    operations = [operation for path in paths.values() for operation in path.values()]
    assert not re.search("'null'|None", str([operation.get("parameters", []) for operation in operations]))


def _shapes(shape: type[Body]) -> Iterator[type[Body]]:
    for subclass in shape.__subclasses__():
        yield subclass
        yield from _shapes(subclass)


def test_body_type_names_are_unique() -> None:
    """Schema components are keyed by class name."""
    names = [shape.__name__ for shape in _shapes(Body) if shape.__module__.startswith("scalable.api")]
    names += [name for name, value in inspect.getmembers(rest) if is_typeddict(value)]
    assert len(names) == len(set(names))


def test_anonymous_browser_is_redirected_to_login(db: None) -> None:
    response = Rest(None).call("GET", "/docs", Accept="text/html,*/*;q=0.8")
    assert (response.status_code, response["Location"]) == (302, "/login?next=/docs")
    assert Rest(None).error("GET", "/openapi.json") == (401, "unauthenticated")


def test_all_tags_are_declared() -> None:
    used = {
        tag for path in openapi_schema()["paths"].values() for each in path.values() for tag in each["tags"]
    }
    assert used == {tag["name"] for tag in openapi_schema()["tags"]}


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.timeout(RUN_SECONDS + 60)
@pytest.mark.parametrize(
    ("role", "phases", "paths"),
    [
        ("admin", "fuzzing", "."),
        pytest.param("admin", "coverage", ".", marks=pytest.mark.nightly),
        ("system", "fuzzing", "/segments/|/scalable-load/"),
        pytest.param("system", "coverage", "/segments/|/scalable-load/", marks=pytest.mark.nightly),
    ],
)
def test_fuzzed_requests_conform_to_schema(
    processes: ProcessFactory, tmp_path: Path, role: str, phases: str, paths: str
) -> None:
    """No generated request causes a server error or an undocumented response."""
    node = processes.node(SCALABLE_OPERATION_WAIT_SECONDS="0.05", SCALABLE_LOG_LEVEL="ERROR")
    processes.worker()
    call(node, "PUT", "public/default/orders", params={"numInitialSegments": 4})
    call(node, "PUT", "public/default/orders/subscriptions/s")
    # On a busy machine, generating the schema takes longer than Schemathesis waits.
    httpx.get(f"{node.url}/openapi.json", headers=node.headers, timeout=120).raise_for_status()
    (tmp_path / "schemathesis.toml").write_text(CONFIGURATION)
    token = {"admin": node.admin_token, "system": node.system_token}[role]
    checks = (
        "not_a_server_error,status_code_conformance,content_type_conformance,response_schema_conformance,"
        "negative_data_rejection,unsupported_method"
    )
    run = subprocess.run(
        [
            *(sys.executable, "-m", "schemathesis.cli", "run", f"{node.url}/openapi.json"),
            *("--header", f"Authorization:Bearer {token}", "--checks", checks),
            *("--phases", phases, "--max-examples", "4", "--seed", "1"),
            *("--include-path-regex", paths),
            *("--suppress-health-check", "all", "--warnings", "off"),
        ],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=RUN_SECONDS,
        check=False,
    )
    assert run.returncode == 0, run.stdout[-30_000:] + run.stderr[-2_000:]


def test_every_list_with_a_limit_takes_an_offset() -> None:
    for path, methods in openapi_schema()["paths"].items():
        parameters = {item["name"] for item in methods.get("get", {}).get("parameters", [])}
        assert "offset" in parameters or "limit" not in parameters, path


@pytest.mark.nightly
def test_concurrent_first_requests_get_the_same_schema() -> None:
    expected = openapi_schema()
    openapi_schema.cache_clear()
    with ThreadPoolExecutor(4) as pool:
        schemas = [pool.submit(openapi_schema) for _ in range(4)]
    assert all(each.result() == expected for each in schemas)


def test_tuples_are_bounded_without_false_items() -> None:
    """openapi-python-client refuses the whole schema for one `items: false`."""
    schema = openapi_schema()
    pair = schema["components"]["schemas"]["LinkPosition"]["properties"]["finished"]["items"]
    assert (pair["minItems"], pair["maxItems"]) == (2, 2)
    assert "'items': False" not in str(schema)
