"""Generate the TypeScript types of the REST API, against which `./run check` checks the console.

openapi-typescript converts the OpenAPI schema of the present code. `webui/api.d.ts` imports the result.
"""

import json
import os
import re
import subprocess
from typing import Any

import django

from launch.node import install_node, install_packages
from launch.processes.process import ROOT

OUTPUT = ROOT / "build" / "api_types"
LOCK = ROOT / "locks" / "openapi-typescript"
BASE = "/admin/v2/"
_PARAMETERS = re.compile(r"\{\w+\}(/\{\w+\})*")


def describe_api() -> dict[str, Any]:
    """Return the OpenAPI schema with the console's form of the paths."""
    from scalable.api.rest.openapi import openapi_schema  # It imports the models.

    schema = openapi_schema()

    # The console passes a name such as "acme/shop/orders" as one value, so adjacent parameters become one
    # "{}". If two paths then look alike, as those of a topic and of a namespace's topics do, the longer wins.
    paths = {}
    for path in sorted(schema["paths"], key=len):
        if path.startswith(BASE):
            operations = {
                method: _without_errors(operation) for method, operation in schema["paths"][path].items()
            }
            paths[_PARAMETERS.sub("{}", path.removeprefix(BASE))] = operations

    return {**schema, "paths": paths, "components": {"schemas": schema["components"]["schemas"]}}


def _without_errors(operation: dict[str, Any]) -> dict[str, Any]:
    """The console gets errors as exceptions. They would also triple the size of the declarations."""
    responses = {status: body for status, body in operation["responses"].items() if status.startswith("2")}
    return {**operation, "responses": responses}


def convert(schema: dict[str, Any]) -> str:
    """Return the TypeScript declarations of an OpenAPI schema."""
    source = OUTPUT / "openapi.json"
    source.write_text(json.dumps(schema))

    program = install_packages("openapi-typescript", LOCK) / "node_modules/.bin/openapi-typescript"
    options = ("--root-types", "--root-types-no-schema-prefix", "--root-types-keep-casing")
    declarations = subprocess.check_output(
        [install_node() / "bin/node", program, source, *options], text=True
    )

    # Where the server declares `Any`, the console may read anything too.
    declarations = declarations.replace("Record<string, never>", "Record<string, any>")
    return declarations.replace(": unknown;", ": any;")


def main() -> None:
    os.environ.setdefault("DJANGO_SETTINGS_MODULE", "scalable.settings")
    django.setup()

    OUTPUT.mkdir(parents=True, exist_ok=True)
    (OUTPUT / "schema.d.ts").write_text(convert(describe_api()))


if __name__ == "__main__":
    main()
