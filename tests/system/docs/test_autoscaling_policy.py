"""Check the tables in docs/reference/autoscaling-policy.md against the code."""

import json

from scalable.domain.autoscale.policy import DEFAULTS, PROFILES
from tests.system.docs.pages import names, page, rows

PAGE = page("reference/autoscaling-policy")


def test_every_field_is_documented_with_its_defaults() -> None:
    documented = {}
    for fields, default, recommended, _ in rows(PAGE, "Field", "Default", "`recommended`", "Description"):
        columns = json.loads(f"[{default}]"), json.loads(f"[{recommended or default}]")
        for name, *values in zip(names(fields), *columns, strict=True):
            assert name not in documented, f"{name} has two rows"
            documented[name] = values
    profile = {**DEFAULTS, **PROFILES["recommended"]}
    assert documented == {name: [DEFAULTS[name], profile[name]] for name in DEFAULTS if name != "profile"}
