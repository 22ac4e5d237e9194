"""The JSON of REST responses."""

import json
from decimal import Decimal

import pytest
from django.utils.translation import gettext_lazy
from rest_framework.renderers import JSONRenderer

from scalable.api.core.rendering import FastJsonRenderer


@pytest.mark.parametrize(
    "value", [Decimal(3), Decimal("0.25"), 2**70, {1: "a"}, {None: "a"}, "Zoë\u2028", gettext_lazy("Name")]
)
def test_value_is_rendered_as_by_the_standard_renderer(value):
    fast, standard = (renderer().render({"a": value}) for renderer in (FastJsonRenderer, JSONRenderer))
    assert json.loads(fast) == json.loads(standard)
