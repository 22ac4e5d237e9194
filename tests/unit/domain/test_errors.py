"""Error messages, fields and serialization."""

import json
import pickle
import string
import subprocess
import sys
from annotationlib import Format, get_annotations
from typing import Any, ClassVar

import pytest

from scalable import client
from scalable.domain import errors
from scalable.domain.errors import BY_CODE, ScalableError, SegmentNotFound, UnrecognisedError, error_from_json
from tests.support.paths import ROOT

SAMPLES: dict[str, Any] = {
    "float | None": 1.5,
    "str": "text",
    "str | None": "text",
    "int": 7,
    "int | None": 7,
    "int | str": 7,
    "float": 1.5,
    "bool": True,
    "Any": 3,
    "list[int]": [1, 2],
    "list[str]": ["a", "b"],
    "list[Any]": [{"start": 0}],
    "list[dict[str, Any]]": [{"start": 0}],
    "dict[str, Any]": {"k": 1},
}


def sample(error_class: type[ScalableError]) -> ScalableError:
    kinds = {}
    for base in reversed(error_class.__mro__):
        kinds |= get_annotations(base, format=Format.STRING)
    return error_class(**{name: SAMPLES[kinds[name]] for name in error_class.field_names()})


def placeholders(template: str) -> set[str]:
    return {name for _, name, _, _ in string.Formatter().parse(template) if name}


def test_every_error_formats_its_message_and_hint() -> None:
    for code, error_class in BY_CODE.items():
        error = sample(error_class)
        fields = set(error.field_names())
        assert error.reason, code
        assert error.hint, code
        assert placeholders(error.message_template) | placeholders(error.hint_template) <= fields, code
        assert "{" not in error.reason.replace("{'k': 1}", "").replace("{'start': 0}", ""), code


def test_every_error_survives_json_and_pickle() -> None:
    for code, error_class in BY_CODE.items():
        error = sample(error_class)
        body = json.loads(json.dumps(error.to_json()))
        assert set(body) == {"code", "reason", "fields", "hint"}, code
        for copy in (error_from_json(body), pickle.loads(pickle.dumps(error))):
            assert type(copy) is type(error), code
            assert copy.to_json() == error.to_json(), code


def test_every_error_is_exported_from_the_sdk() -> None:
    assert {error.__name__ for error in BY_CODE.values()} <= set(client.__all__)


def test_statuses_and_close_codes_are_in_range() -> None:
    for code, error_class in BY_CODE.items():
        assert 400 <= error_class.http_status < 600 or error_class.http_status == 202, code
        assert 4000 <= error_class.close_code < 5000, code  # The range for applications (RFC 6455, 7.4.2).


def test_close_code_follows_the_status_unless_it_is_declared() -> None:
    kinds = errors.Forbidden, errors.Unauthenticated, errors.TopicDeleted
    assert [(kind.http_status, kind.close_code) for kind in kinds] == [(403, 4403), (401, 4401), (404, 4410)]


class OrdersMissing(client.TopicNotFound):
    retriable: ClassVar[bool] = False
    shop: str = "main"


def test_application_can_subclass_an_error() -> None:
    error = OrdersMissing(topic="orders")
    assert (error.code, error.fields) == ("topic_not_found", {"topic": "orders", "shop": "main"})
    assert str(error) == str(client.TopicNotFound(topic="orders"))
    assert type(error_from_json(error.to_json())) is client.TopicNotFound
    copy = pickle.loads(pickle.dumps(error))
    assert (type(copy), str(copy), copy.to_json()) == (OrdersMissing, str(error), error.to_json())


def test_message_does_not_depend_on_docstrings() -> None:
    program = "from scalable.domain.errors import TopicNotFound; print(TopicNotFound(topic='orders'))"
    output = subprocess.check_output([sys.executable, "-B", "-OO", "-c", program], cwd=ROOT, text=True)
    assert output == "Topic orders does not exist.\n"


def test_fields_are_attributes_and_unknown_ones_are_rejected() -> None:
    assert SegmentNotFound(segment_id=3).segment_id == 3
    with pytest.raises(TypeError, match="segment"):
        SegmentNotFound(segment="3")  # type: ignore[call-arg]


def test_long_field_values_are_truncated() -> None:
    error = errors.InvalidParameter(parameter="p", value=["x" * 5_000, "y"], problem="z" * 5_000)
    assert error.fields["value"] == ["x" * 1_000 + "…", "y"]
    assert len(str(error)) < 2_200
    assert error_from_json(error.to_json()).to_json() == error.to_json()


def test_unknown_error_preserves_code_and_reason() -> None:
    body = {"code": "from_the_future", "reason": "It is too late.", "fields": {"year": 2100}, "hint": ""}
    error = error_from_json(body)
    assert isinstance(error, UnrecognisedError)
    assert error.original_code == "from_the_future"
    assert "It is too late." in str(error)


def test_every_error_tolerates_extra_and_omitted_optional_fields() -> None:
    for code, error_class in BY_CODE.items():
        body = sample(error_class).to_json()
        required = {
            name: value for name, value in body["fields"].items() if name in error_class.required_fields()
        }
        for fields in ({**body["fields"], "more": 1}, required):
            error = error_from_json({**body, "fields": fields})
            assert type(error) is error_class, code
            assert fields.items() <= error.fields.items(), code
            assert pickle.loads(pickle.dumps(error)).to_json() == error.to_json(), code


def test_missing_required_field_yields_unrecognised_error() -> None:
    error = error_from_json({"code": "segment_not_found", "reason": "gone", "fields": {"id": 1}})
    assert isinstance(error, UnrecognisedError)
    assert error.original_code == "segment_not_found"
