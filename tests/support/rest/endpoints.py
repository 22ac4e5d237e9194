"""Every REST endpoint and page, found through the URL patterns."""

from collections.abc import Iterator
from typing import Any

from django.urls import URLPattern, URLResolver, get_resolver

from scalable.api.rest.view import EndpointView

PUBLIC = {"livez", "readyz"}
PAGES = {"webui", "admin"}
PARTS = {
    "tenant": "public",
    "namespace": "default",
    "topic": "nothing",
    "segment_id": "0",
    "other_segment_id": "1",
    "operation_id": "00000000-0000-4000-8000-000000000000",
    "node_id": "00000000-0000-4000-8000-000000000001",
    "subscription": "s",
    "producer": "p",
    "upload_id": "u",
    "window_id": "0123456789ab",
    "version": "0",
    "peer": "west",
    "lineage": "ab12",
    "descriptor": "0000-ffff-0",
    "role": "anyone",
    "username": "anyone",
    "cluster": "anywhere",
    "webhook": "on-call",
    "silence_id": "1",
    "job_id": "00000000-0000-4000-8000-000000000003",
    "transaction_id": "00000000-0000-4000-8000-000000000004",
    "schedule": "autoscale-tick",
    "file": "results.csv",
    "day": "2026-01-01",
    "token_id": "00000000-0000-4000-8000-000000000002",
}


def _patterns(resolver: URLResolver) -> Iterator[URLPattern]:
    for entry in resolver.url_patterns:
        if isinstance(entry, URLResolver):
            if entry.namespace not in PAGES:  # Pages have their own tests.
                yield from _patterns(entry)
        elif entry.name not in PUBLIC:
            yield entry


def _path(pattern: Any) -> str:
    text = str(pattern.pattern)
    for name, value in PARTS.items():
        text = text.replace(f"<str:{name}>", value)
    assert "<" not in text, f"no sample for {text}"
    return f"/{text}"


def _view(pattern: URLPattern) -> type[EndpointView]:
    view = getattr(pattern.callback, "view_class", None)
    assert view is not None, f"{pattern} is not a class-based view"
    assert issubclass(view, EndpointView), f"{pattern} declares no permissions"
    endpoint_view: type[EndpointView] = view
    return endpoint_view


ENDPOINTS = {
    endpoint.operation_id: (method, _path(pattern), endpoint)
    for pattern in _patterns(get_resolver())
    for method, endpoint in _view(pattern).endpoints.items()
}
