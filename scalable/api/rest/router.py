"""Declare an endpoint as one function. .github/CONTRIBUTING.md has an example.

The function's name, in camel case, is the operation id, and the first line of its docstring is the summary.

It takes any of these parameters:

* `query` and `body`, annotated with their types. A body that may be None is optional.
* The names in `ARGUMENTS`, such as `topic` or `subject`.
* Any other parameter of the route, as a string.

Its return annotation lists the responses. Write a union if there are several:

* A type from `scalable.wire.rest`, or any other JSON type, is a 200 response.
* None is a 204 response.
* `Reply[T]` is a 200 response with headers, and `Accepted[T]` is a 202 response.
* `TextResponse` and `BinaryResponse` are 200 responses that are not JSON.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial, reduce
from operator import or_
from types import NoneType, UnionType
from typing import (
    Any,
    ClassVar,
    Generic,
    TypedDict,
    TypeVar,
    Union,
    Unpack,
    get_args,
    get_origin,
    get_type_hints,
)

import msgspec
from django.http import HttpResponse, HttpResponseBase
from rest_framework.exceptions import UnsupportedMediaType
from rest_framework.request import Request
from rest_framework.response import Response

from scalable.api.core.authentication import get_subject
from scalable.api.core.endpoint import Endpoint, NoQuery
from scalable.api.core.json_limits import ORDINARY, JsonLimit
from scalable.api.core.parsing import Query, read_body
from scalable.api.core.request import is_utf8
from scalable.api.rest.common import MAX_BIGINT, NAMESPACE, TOPIC
from scalable.api.rest.openapi import JSON_TYPE
from scalable.domain.access import Level, Permission
from scalable.domain.capabilities import Capability
from scalable.domain.errors import InvalidParameter, NamespaceNotFound, ScalableError, TopicNotFound
from scalable.domain.names import NamespaceName, SegmentName, TopicName, validate_part
from scalable.domain.webhook_names import join_name

_Body = TypeVar("_Body")
_F = TypeVar("_F", bound=Callable[..., Any])
_Path = Mapping[str, str]
_Reader = Callable[[Request, _Path], Any]


# Responses


@dataclass(frozen=True)
class Reply(Generic[_Body]):
    """A JSON response with headers."""

    status: ClassVar[int] = 200
    body: _Body
    headers: dict[str, str] = field(default_factory=dict)


class Accepted(Reply[_Body]):
    """The response to a request whose work continues in the background."""

    status = 202


class TextResponse(HttpResponse):
    """A response that the OpenAPI schema describes as plain text."""


class BinaryResponse(HttpResponse):
    """A response that the OpenAPI schema describes as bytes."""


def _describe_response(annotation: Any) -> tuple[int, Any]:
    """Return the status and body type of one alternative in a return annotation."""
    wrapper = get_origin(annotation)
    if wrapper in {Reply, Accepted}:
        (body,) = get_args(annotation)
        return wrapper.status, None if body is NoneType else body

    if annotation is NoneType:
        return 204, None
    if annotation is TextResponse:
        return 200, str
    if annotation is BinaryResponse:
        return 200, bytes
    return 200, annotation


def _to_response(result: object) -> HttpResponseBase:
    if isinstance(result, HttpResponseBase):
        return result
    if isinstance(result, Reply):
        return Response(result.body, status=result.status, headers=result.headers)
    if isinstance(result, msgspec.Struct):
        return Response(msgspec.to_builtins(result, str_keys=True))
    return Response(result, status=204 if result is None else 200)


# Arguments

# Pulsar's admin clients use the last one to create a partitioned topic.
_JSON_TYPES = frozenset({JSON_TYPE, "", "application/vnd.partitioned-topic-metadata+json"})


def require_json(request: Request) -> None:
    """Reject any content type other than UTF-8 JSON. This also blocks cross-site form posts."""
    if request._request.content_type not in _JSON_TYPES or not is_utf8(request._request):
        content_type = request._request.META.get("CONTENT_TYPE", "")
        raise UnsupportedMediaType(content_type, f'the content type must be UTF-8 JSON, not "{content_type}"')


def _read_body(shape: Any, request: Request, path: _Path, *, required: bool, limit: JsonLimit) -> Any:
    data = request._request.body
    if not required and not data.strip():
        return None
    require_json(request)
    return read_body(data, shape, limit)


def _read_topic(request: Request, path: _Path) -> TopicName:
    return TopicName(path["tenant"], path["namespace"], path["topic"])


def _read_namespace(request: Request, path: _Path) -> NamespaceName:
    return NamespaceName(path["tenant"], path["namespace"])


def _read_scope(request: Request, path: _Path) -> TopicName | NamespaceName:
    return _read_topic(request, path) if "topic" in path else _read_namespace(request, path)


def _read_segment(request: Request, path: _Path) -> SegmentName:
    return SegmentName.parse(f"segment://{_read_topic(request, path).path}/{path['descriptor']}")


def _read_webhook(request: Request, path: _Path) -> str:
    return join_name([path[part] for part in ("tenant", "namespace") if part in path], path["webhook"])


def _read_segment_id(parameter: str, request: Request, path: _Path) -> int:
    text = path[parameter]
    is_number = text.isascii() and text.isdigit() and len(text) <= 19
    if not is_number or int(text) > MAX_BIGINT:
        raise InvalidParameter(parameter=parameter, value=text[:100], problem="it must be a segment id")
    return int(text)


ARGUMENTS: Mapping[str, _Reader] = {
    "tenant": lambda request, path: validate_part(path["tenant"], "tenant"),
    "namespace": _read_namespace,
    "topic": _read_topic,
    "scope": _read_scope,
    "segment": _read_segment,
    "segment_id": partial(_read_segment_id, "segment_id"),
    "other_segment_id": partial(_read_segment_id, "other_segment_id"),
    "webhook": _read_webhook,
    "subject": lambda request, path: get_subject(request),
    "request": lambda request, path: request,
}
"""The parameters that an endpoint receives parsed and validated, by name."""


def _find_reader(name: str, route: str) -> _Reader:
    if name in ARGUMENTS:
        return ARGUMENTS[name]
    if f"<str:{name}>" not in route:
        raise TypeError(f"The parameter {name!r} is neither in ARGUMENTS nor in the route {route}.")
    return lambda request, path: path[name]


# Declarations


class Options(TypedDict, total=False):
    """The optional parts of a declaration. `Endpoint` describes most of them."""

    errors: Sequence[type[ScalableError]]
    audit: str
    attached: bool
    needs: Capability
    needs_topics: bool
    level: Level
    headers: Mapping[str, str]
    progress: Any
    preview_permission: Permission
    from_pipeline: bool
    read_only: bool
    replayable: bool
    names_old_value: bool
    url_name: str
    tag: str | None
    """Replaces the router's tag."""
    body_limit: JsonLimit
    """Set it if a valid body can exceed `ORDINARY`."""
    raw_body: Any
    """The type of a body that the function parses itself."""
    namespace_too: bool
    """Also serve this topic route for namespaces. The function takes `scope` instead of `topic`."""


_declared: dict[Callable[..., Any], Endpoint] = {}


class Router:
    """Collects the endpoints of one subject.

    `tag` is their section in the OpenAPI schema. All arguments are defaults for the endpoints' options.
    """

    def __init__(
        self, tag: str, *, needs: Capability = Capability.LOCAL_STORAGE, needs_topics: bool = True
    ) -> None:
        self._defaults = Options(tag=tag, needs=needs, needs_topics=needs_topics)
        self.endpoints: list[Endpoint] = []

    def get(self, route: str, permission: Permission, **options: Unpack[Options]) -> Callable[[_F], _F]:
        return self._declare("GET", route, permission, options)

    def put(self, route: str, permission: Permission, **options: Unpack[Options]) -> Callable[[_F], _F]:
        return self._declare("PUT", route, permission, options)

    def post(self, route: str, permission: Permission, **options: Unpack[Options]) -> Callable[[_F], _F]:
        return self._declare("POST", route, permission, options)

    def delete(self, route: str, permission: Permission, **options: Unpack[Options]) -> Callable[[_F], _F]:
        return self._declare("DELETE", route, permission, options)

    def like(
        self, other: Callable[..., Any], method: str, route: str, errors: Sequence[type[ScalableError]] = ()
    ) -> Callable[[_F], _F]:
        """Declare an endpoint with the permission, audit action and errors of another."""
        model = _declared[other]
        options = Options(level=model.level, audit=model.audit, errors=[*model.errors, *errors])
        return self._declare(method, route, model.permission, options)

    def _declare(
        self, method: str, route: str, permission: Permission, options: Options
    ) -> Callable[[_F], _F]:
        def register(function: _F) -> _F:
            namespace_too = options.pop("namespace_too", False)
            endpoint = _build_endpoint(function, method, route, permission, {**self._defaults, **options})

            self.endpoints.append(endpoint)
            if namespace_too:
                self.endpoints.append(_for_namespace(endpoint))
            _declared[function] = endpoint
            return function

        return register


def _build_endpoint(
    function: Callable[..., Any], method: str, route: str, permission: Permission, options: dict[str, Any]
) -> Endpoint:
    """Describe an endpoint from its function's name, docstring and annotations."""
    hints = get_type_hints(function, include_extras=True)
    return_types = _alternatives(hints.pop("return"))
    responses = dict(_describe_response(return_type) for return_type in return_types)
    readers = {name: _find_reader(name, route) for name in hints if name not in {"query", "body"}}

    body = options.pop("raw_body", None)
    body_required = True
    if "body" in hints:
        shapes = _alternatives(hints["body"])
        body = reduce(or_, (shape for shape in shapes if shape is not NoneType))
        body_required = NoneType not in shapes
        limit = options.pop("body_limit", ORDINARY)
        readers["body"] = partial(_read_body, body, required=body_required, limit=limit)

    takes_query = "query" in hints

    def respond(request: Request, path: _Path, query: Query) -> HttpResponseBase:
        arguments = {name: read(request, path) for name, read in readers.items()}
        result = function(query=query, **arguments) if takes_query else function(**arguments)
        return _to_response(result)

    verb, *nouns = function.__name__.split("_")
    return Endpoint(
        method=method,
        route=route,
        permission=permission,
        operation_id=verb + "".join(map(str.title, nouns)),
        summary=(function.__doc__ or "").partition("\n")[0].removesuffix("."),
        respond=respond,
        responses=responses,
        query=hints.get("query", NoQuery),
        body=body,
        body_required=body_required,
        **options,
    )


def _alternatives(annotation: Any) -> tuple[Any, ...]:
    return get_args(annotation) if get_origin(annotation) in {Union, UnionType} else (annotation,)


def _for_namespace(endpoint: Endpoint) -> Endpoint:
    """Derive a namespace's endpoint from a topic's, such as `getNamespaceRetention` from `getRetention`."""
    return replace(
        endpoint,
        route=endpoint.route.replace(TOPIC, NAMESPACE),
        operation_id=re.sub("(?=[A-Z])", "Namespace", endpoint.operation_id, count=1),
        summary=endpoint.summary.replace("a topic", "a namespace"),
        tag="Tenants and namespaces" if endpoint.tag == "Topics" else endpoint.tag,
        audit=endpoint.audit.replace("topic.", "namespace."),
        errors=[NamespaceNotFound if error is TopicNotFound else error for error in endpoint.errors],
    )
