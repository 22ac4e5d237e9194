"""Generate the OpenAPI schema from the endpoint declarations."""

from collections.abc import Iterable
from threading import Condition
from typing import Any, cast

import msgspec
import uritemplate
from cachetools import cached
from django.core.exceptions import ImproperlyConfigured
from drf_spectacular.generators import SchemaGenerator
from drf_spectacular.openapi import AutoSchema
from drf_spectacular.plumbing import ResolvedComponent
from rest_framework.exceptions import UnsupportedMediaType

from scalable.api.core.endpoint import BODY_ERRORS, COMMON_ERRORS, IDEMPOTENCY_ERRORS, Endpoint
from scalable.api.core.transfer import LINES_TYPE
from scalable.domain.errors import ChangeConflict, MalformedBody, OwnedByPulsar, ScalableError
from scalable.wire import rest
from scalable.wire.preconditions import PRECONDITION_HEADER, SNAPSHOT_HEADER

JSON_TYPE = "application/json"
BINARY_TYPE = "application/octet-stream"
BINARY_CONTENT = {BINARY_TYPE: {"schema": {"type": "string", "format": "binary"}}}
TEXT_TYPE = "text/plain"
REF_TEMPLATE = "#/components/schemas/{name}"
SECURITY: list[dict[str, list[str]]] = [{"bearerToken": []}, {"dashboardSession": []}]
SECURITY_SCHEMES: dict[str, dict[str, str]] = {
    "bearerToken": {"type": "http", "scheme": "bearer", "bearerFormat": "JWT"},
    "dashboardSession": {"type": "apiKey", "in": "cookie", "name": "scalable_session"},
}
PATH_PARAMETERS = {
    "tenant": "The tenant name.",
    "namespace": "The namespace name, without the tenant.",
    "topic": "The topic name, without the tenant and namespace.",
    "segment_id": "The segment id.",
    "other_segment_id": "The id of the adjacent segment.",
    "operation_id": "The operation id.",
    "node_id": "The node id.",
    "role": "A token's subject, or `user:<username>` for a console user.",
    "username": "The name of a console user.",
    "token_id": "The token id (its `jti` claim).",
    "cluster": "The name of an attached Pulsar cluster.",
    "webhook": "The name of a webhook.",
    "silence_id": "The id of a silence.",
    "day": "A date, as YYYY-MM-DD.",
    "job_id": "The job id.",
    "upload_id": "A name that you choose. Use it again only to continue the same upload.",
    "transaction_id": "The transaction id.",
    "schedule": "The name of a periodic task.",
    "window_id": "The id of a scaling window.",
    "version": "The schema version.",
    "producer": "The producer name.",
    "peer": "The peer name.",
    "lineage": "The lineage id of another installation.",
    "file": "A file name from the job's result.",
    "subscription": "The subscription name.",
    "descriptor": "The segment's hash range and id, such as `0000-7fff-1`.",
}

_Schema = dict[str, Any]


@cached({}, condition=Condition())
def openapi_schema() -> dict[str, Any]:
    """Generate the OpenAPI schema once per process. Other callers wait: the generator is not thread-safe."""
    generator = SchemaGenerator()  # type: ignore[no-untyped-call]
    schema: dict[str, Any] = generator.get_schema(request=None, public=True)  # type: ignore[no-untyped-call]
    return schema


class EndpointSchema(AutoSchema):
    """Describes each method of an `EndpointView` from its `Endpoint`."""

    @property
    def endpoint(self) -> Endpoint:
        return cast("Endpoint", self.view.endpoints[self.method])  # type: ignore[attr-defined]

    def get_summary(self) -> str:
        return self.endpoint.summary

    def get_description(self) -> str:  # type: ignore[override]
        requirement = f"Requires the `{self.endpoint.permission}` permission."
        if self.endpoint.preview_permission:
            requirement += f" With `preview=true`, `{self.endpoint.preview_permission}` is enough."
        headers = "".join(f" Header `{name}`: {text}" for name, text in self.endpoint.headers.items())
        return requirement + headers

    def get_tags(self) -> list[str]:
        return [str(self.endpoint.tag)]

    def get_operation_id(self) -> str:
        return self.endpoint.operation_id

    def get_auth(self) -> list[_Schema]:
        for name, scheme in SECURITY_SCHEMES.items():
            self._register(name, scheme, ResolvedComponent.SECURITY_SCHEMA)
        return [dict(requirement) for requirement in SECURITY]

    def _get_parameters(self) -> list[_Schema]:
        return [*self._path_parameters(), *self._query_parameters(), *self._header_parameters()]

    def _header_parameters(self) -> Iterable[_Schema]:
        if self.endpoint.accepts_idempotency_key:
            schema = {"type": "string", "minLength": 1, "maxLength": 255, "pattern": "^[ -~]+$"}
            yield {
                "in": "header",
                "name": "Idempotency-Key",
                "required": False,
                "schema": schema,
                "description": "A retry with the same key returns the stored response and has no effect.",
            }
        if self.endpoint.changes():
            yield {
                "in": "header",
                "name": PRECONDITION_HEADER,
                "required": False,
                "schema": {"type": "string"},
                "description": f"The `{SNAPSHOT_HEADER}` of a request with `Prefer: snapshot`."
                " The request conflicts if it would undo a change that was made since.",
            }

    def _path_parameters(self) -> Iterable[_Schema]:
        for name in uritemplate.variables(self.path):
            schema = {"type": "integer", "minimum": 0} if "segment" in name else {"type": "string"}
            description = PATH_PARAMETERS[name]
            yield {"in": "path", "name": name, "required": True, "schema": schema, "description": description}

    def _query_parameters(self) -> Iterable[_Schema]:
        schema = msgspec.json.schema(self.endpoint.query, ref_template=REF_TEMPLATE)
        if "$defs" not in schema:
            return

        (definition,) = schema["$defs"].values()
        for name, parameter_schema in definition["properties"].items():
            yield {"in": "query", "name": name, "required": False, "schema": _without_null(parameter_schema)}

    def _get_request_body(self, direction: Any = "request") -> _Schema | None:
        if self.endpoint.body is None:
            return None
        if self.endpoint.body is bytes:
            return {"content": BINARY_CONTENT, "required": True}
        return {
            "content": {JSON_TYPE: {"schema": self._register_type(self.endpoint.body)}},
            "required": self.endpoint.body_required,
        }

    def _get_response_bodies(self, direction: Any = "response") -> _Schema:
        bodies = {
            str(status): self._success_response(shape) for status, shape in self.endpoint.responses.items()
        }

        errors = [*COMMON_ERRORS, *self.endpoint.errors]
        if self.endpoint.body is not None:
            errors += BODY_ERRORS
        if self.endpoint.accepts_idempotency_key:
            errors += IDEMPOTENCY_ERRORS
        if self.endpoint.changes():
            errors.append(ChangeConflict)
        if "{tenant}" in self.path and not self.endpoint.attached:
            errors.append(OwnedByPulsar)

        for status, errors_of_status in _group_by_status(errors).items():
            bodies.setdefault(str(status), self._error_response(errors_of_status))
        if self.endpoint.body is not None:
            bodies[str(UnsupportedMediaType.status_code)] = self._error_response([MalformedBody])
        return bodies

    def _success_response(self, shape: Any) -> _Schema:
        definition: _Schema = {"description": "Done." if shape is None else "Success."}
        if self.endpoint.headers:
            definition["headers"] = {
                name: {"description": text, "schema": {"type": "string"}}
                for name, text in self.endpoint.headers.items()
            }

        if shape is bytes:
            definition["content"] = BINARY_CONTENT
        elif shape is str:
            definition["content"] = {TEXT_TYPE: {"schema": {"type": "string"}}}
        elif shape is not None:
            definition["content"] = {JSON_TYPE: {"schema": self._register_type(shape)}}

        if self.endpoint.progress:
            lines = [self._register_type(line) for line in (self.endpoint.progress, shape, rest.Error)]
            definition["content"][LINES_TYPE] = {"schema": {"anyOf": lines}}
        return definition

    def _error_response(self, errors: list[type[ScalableError]]) -> _Schema:
        codes = "\n".join(f"* `{error.code}`: {error.message_template}" for error in errors)
        return {"description": codes, "content": {JSON_TYPE: {"schema": self._register_type(rest.Error)}}}

    def _register_type(self, shape: Any) -> _Schema:
        (schema,), components = msgspec.json.schema_components([shape], ref_template=REF_TEMPLATE)
        for name, component in components.items():
            self._register(name, _without_false_items(component), ResolvedComponent.SCHEMA)
        return cast("_Schema", _without_false_items(schema))

    def _register(self, name: str, schema: _Schema, kind: str) -> None:
        component = ResolvedComponent(name, kind, schema, name)  # type: ignore[no-untyped-call]
        self.registry.register_on_missing(component)
        # Otherwise the endpoints of the second type would be described with the first.
        if self.registry[component].schema != schema:
            raise ImproperlyConfigured(f"Two types of the REST API are named {name}. Rename one of them.")


def _without_false_items(node: Any) -> Any:
    """Remove `items: false` from tuples. Some client generators refuse it, and `maxItems` says the same."""
    if isinstance(node, list):
        return [_without_false_items(child) for child in node]
    if not isinstance(node, dict):
        return node

    kept = {key: child for key, child in node.items() if key != "items" or child is not False}
    return {key: _without_false_items(child) for key, child in kept.items()}


def _without_null(schema: _Schema) -> _Schema:
    """Remove null from a parameter's schema, because a query string cannot express it."""
    plain = {key: value for key, value in schema.items() if (key, value) != ("default", None)}
    choices = [choice for choice in plain.pop("anyOf", ()) if choice != {"type": "null"}]

    if len(choices) == 1:
        return {**plain, **choices[0]}
    return {**plain, "anyOf": choices} if choices else plain


def _group_by_status(errors: Iterable[type[ScalableError]]) -> dict[int, list[type[ScalableError]]]:
    grouped: dict[int, list[type[ScalableError]]] = {}
    for error in sorted(set(errors), key=lambda error: (error.http_status, error.code)):
        grouped.setdefault(error.http_status, []).append(error)
    return grouped
