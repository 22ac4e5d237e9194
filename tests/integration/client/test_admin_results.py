"""Each `Admin` method names the response type of the endpoint that it calls."""

import inspect
from typing import Any, get_args, get_origin, get_type_hints, is_typeddict

from scalable.api.rest.urls import ENDPOINTS
from scalable.client import Admin
from scalable.wire import rest

CONVERTED_RESULT = {
    "import_checkpoint",
    "align_checkpoint",
    "get_checkpoint_at",
    "register_schema",
    "check_schema",
}


def snake_case(name: str) -> str:
    return "".join(f"_{letter.lower()}" if letter.isupper() else letter for letter in name)


def test_methods_return_the_response_or_its_items() -> None:
    checked = 0
    for endpoint in ENDPOINTS:
        name = snake_case(endpoint.operation_id)
        for status, response in endpoint.responses.items():
            preview = getattr(Admin, f"preview_{name}", None) if status == 200 else None
            method = preview or getattr(Admin, name, None)
            if method is None or not is_typeddict(response) or name in CONVERTED_RESULT:
                continue
            result: Any = get_type_hints(method)["return"]
            if get_origin(result) is list:
                assert result in get_type_hints(response).values(), name
            elif result is not type(None):
                assert response in (result, *get_args(result)), name
            checked += 1
    assert checked > 80


def test_response_types_are_documented() -> None:
    assert [
        name for name, value in inspect.getmembers(rest) if is_typeddict(value) and not value.__doc__
    ] == []
