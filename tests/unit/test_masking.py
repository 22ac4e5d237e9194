"""A projection keeps only the listed fields of a JSON value."""

import pytest

from scalable.domain.visible_fields import VisibleFields
from scalable.services.masking.matcher import Projection

FIELDS = VisibleFields.parse(["value.id", "value.items.sku", "value.tags", r"value.a\.b"])


@pytest.mark.parametrize(
    ("value", "shown"),
    [
        ('{"secret": 1, "id": 12345678901234567890.10}', '{"id":12345678901234567890.10}'),
        (
            '{"items": [{"sku": "a", "to": "x"}, {"to": "x"}, [{"sku": null}], "x"]}',
            '{"items":[{"sku":"a"},[{"sku":null}]]}',
        ),
        ('{"tags": ["a", {"secret": 1}, false], "id": {"secret": 1}}', '{"tags":["a",false]}'),
        ('{"a.b": 1, "a": {"b": "secret"}}', '{"a.b":1}'),
        ('[{"id": 1}, {"secret": 2}, "secret"]', '[{"id":1}]'),
        ('{"\\u0069d": "x", "secret": [NaN, -Infinity, "\\ud83c", "NaN"]}', '{"id":"x"}'),
        ('{"id": NaN, "tags": "\\\\ud83c NaN"}', '{"id":"NaN","tags":"\\\\ud83c NaN"}'),
        ('{"items": "secret", "tags": []}', "{}"),
        ('{"id": 1, "secret": ', "{}"),
        ('"secret"', "{}"),
        pytest.param("[" * 100_000, "{}", id="deep"),
        (None, "{}"),
    ],
)
def test_only_listed_plain_values_remain(value, shown):
    assert Projection(FIELDS.paths).apply(value) == shown
