"""Integer query parameters accept only plain decimal notation."""

from typing import Any, get_args

import msgspec
import pytest
from django.http import QueryDict

from scalable.api.core.parsing import Query, read_query
from scalable.api.rest.urls import ENDPOINTS
from scalable.domain.errors import InvalidParameter


def _is_integer(kind: Any) -> bool:
    return kind is int or any(map(_is_integer, get_args(kind)))


def _parameters() -> set[tuple[type[Query], str]]:
    return {
        (endpoint.query, field.encode_name)
        for endpoint in ENDPOINTS
        for field in msgspec.structs.fields(endpoint.query)
        if _is_integer(field.type)
    }


PARAMETERS = sorted(_parameters(), key=lambda each: (each[0].__name__, each[1]))


def test_integer_parameters_are_discovered() -> None:
    assert {"limit", "offset", "beforeId", "expectedEpoch"} <= {name for _, name in PARAMETERS}


@pytest.mark.parametrize("text", ["5.0", "5e0", "0.5e1", "-0.0", "+5", "05", " 5", "5 ", "5_0", "", "٥"])
def test_noncanonical_integer_is_rejected(text: str) -> None:
    for shape, name in PARAMETERS:
        query = QueryDict(mutable=True)
        query[name] = text
        with pytest.raises(InvalidParameter) as rejected:
            read_query(query, shape)
        assert rejected.value.fields["parameter"] == name, shape
