"""A client that is generated from the OpenAPI schema knows the autoscale policy and the watch's detail."""

import json
import subprocess

import msgspec
import pytest
from jsonschema import Draft202012Validator

from launch.node import install_node, install_packages, install_tsc
from scalable.api.rest.openapi import openapi_schema
from scalable.domain.autoscale.policy import DEFAULTS
from scalable.models import Topic
from scalable.services.topics import watch
from tools.api_types import LOCK

PROGRAM = """
import type { components, operations } from "./schema.js";

type Policy = operations["setPolicy"]["requestBody"]["content"]["application/json"];
type Effective = operations["getEffectivePolicy"]["responses"][200]["content"]["application/json"];

export const limited: Policy = { maxSegments: 8 };
export const inherited: Policy = { profile: "pip-483", minSegments: null };
export const windows: Policy = { schedules: [{ cron: "0 8 * * *", durationSeconds: 60, minSegments: 2 }] };
// @ts-expect-error
export const typo: Policy = { maxSegmnets: 8 };
// @ts-expect-error
export const text: Policy = { maxSegments: "8" };
// @ts-expect-error
export const unknownProfile: Policy = { profile: "fastest" };

export const limit = (effective: Effective): number => effective.policy.maxSegments;

export function readWatch({ detail }: components["schemas"]["Snapshot"]): number[] {
  if (!detail) return [];
  const { policy, loads, operations, decision } = detail;
  return [policy.policy.maxSegments, loads["0"].msgRateIn, operations[0].attempts, decision?.atMs ?? 0];
}
"""


def validate(value, type_name):
    schema = {"$ref": f"#/components/schemas/{type_name}", "components": openapi_schema()["components"]}
    Draft202012Validator(schema).validate(value)


@pytest.mark.django_db(transaction=True)
def test_policy_and_watch_match_their_types(rest, orders):
    override = {
        "maxSegments": 8,
        "schedules": [{"cron": "0 8 * * *", "durationSeconds": 60, "minSegments": 2}],
    }
    assert rest.call("POST", f"{orders.path}/autoScalePolicy", override).status_code == 204
    detail = watch.topology(incarnation=Topic.objects.get(name="orders").pk, detail=True).detail

    validate(rest.json(f"{orders.path}/autoScalePolicy"), "AutoScalePolicyOverride")
    validate(rest.json(f"{orders.path}/autoScalePolicy/effective"), "EffectivePolicy")
    assert detail.operations
    validate(msgspec.to_builtins(detail), "TopicDetail")
    assert (
        openapi_schema()["components"]["schemas"]["AutoScalePolicy"]["properties"].keys() == DEFAULTS.keys()
    )


@pytest.mark.slow
@pytest.mark.nightly
def test_generated_typescript_client_sets_a_policy(tmp_path):
    node = install_node()
    generator = install_packages("openapi-typescript", LOCK) / "node_modules/.bin/openapi-typescript"
    (tmp_path / "openapi.json").write_text(json.dumps(openapi_schema()))
    (tmp_path / "client.ts").write_text(PROGRAM)

    for command in (
        [node / "bin/node", generator, "openapi.json", "--output", "schema.d.ts"],
        [*install_tsc(), "--strict", "--noEmit", "client.ts"],
    ):
        result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
        assert result.returncode == 0, result.stdout + result.stderr
