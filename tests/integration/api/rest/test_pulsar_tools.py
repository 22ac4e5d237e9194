"""Requests in Pulsar's format take effect or fail. They are never ignored."""

from typing import Any

import pytest

from tests.support.rest.client import Rest

NAMESPACE = "/admin/v2/namespaces/public/default"


@pytest.mark.parametrize(("minutes", "size", "seconds"), [(2, -1, 120), (-1, -1, -1), (0, 0, 0)])
def test_retention_is_converted(rest: Rest, minutes: int, size: int, seconds: int) -> None:
    body = {"retentionTimeInMinutes": minutes, "retentionSizeInMB": size}
    rest.call("POST", f"{NAMESPACE}/retention", body)
    assert rest.json(f"{NAMESPACE}/retentionPolicy")["retentionSeconds"] == seconds
    assert rest.json(f"{NAMESPACE}/retention") == body
    rest.call("DELETE", f"{NAMESPACE}/retention")
    assert rest.call("GET", f"{NAMESPACE}/retention").status_code == 204


def test_size_limit_is_rejected_and_seconds_are_rounded_up(rest: Rest) -> None:
    rest.call("POST", f"{NAMESPACE}/retentionPolicy", {"retentionSeconds": 1})
    body = {"retentionTimeInMinutes": 60, "retentionSizeInMB": 10}
    assert rest.error("POST", f"{NAMESPACE}/retention", body) == (400, "invalid_parameter")
    assert rest.json(f"{NAMESPACE}/retention")["retentionTimeInMinutes"] == 1


@pytest.mark.parametrize(
    ("policies", "code"),
    [
        ({"replication_clusters": ["east"]}, "cluster_not_found"),
        ({"max_topics_per_namespace": 0}, "invalid_parameter"),
        ({"scalableTopicAutoScalePolicy": {"enabled": False}}, "invalid_parameter"),
        ({"auth_policies": {"namespace_auth": {"app": ["produce"]}}}, "invalid_parameter"),
    ],
)
def test_initial_policies_are_rejected(rest: Rest, policies: dict[str, Any], code: str) -> None:
    assert rest.error("PUT", f"{NAMESPACE}-2", policies)[1] == code
    assert rest.error("GET", f"{NAMESPACE}-2") == (404, "namespace_not_found")


def test_force_does_not_delete_a_tenant_with_namespaces(rest: Rest) -> None:
    assert rest.error("DELETE", "/admin/v2/tenants/public?force=true") == (409, "tenant_not_empty")
