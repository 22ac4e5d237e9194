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
        ({"scalableTopicAutoScalePolicy": {"enabled": 3}}, "malformed_policy"),
        ({"deduplicationEnabled": "yes"}, "malformed_body"),
        ({"auth_policies": {"subscription_auth_roles": {"billing": ["app"]}}}, "invalid_parameter"),
        (
            {"auth_policies": {"destination_auth": {"public/default/x": {"app": ["produce"]}}}},
            "invalid_parameter",
        ),
    ],
)
def test_bad_initial_policy_creates_no_namespace(rest: Rest, policies: dict[str, Any], code: str) -> None:
    assert rest.error("PUT", f"{NAMESPACE}-2", policies)[1] == code
    assert rest.error("GET", f"{NAMESPACE}-2") == (404, "namespace_not_found")


def test_initial_policies_apply_only_to_a_new_namespace(rest: Rest) -> None:
    path = f"{NAMESPACE}-2"
    policies = {
        "retention_policies": {"retentionTimeInMinutes": 90, "retentionSizeInMB": -1},
        "message_ttl_in_seconds": 0,
        "subscription_expiration_time_minutes": 2,
        "deduplicationEnabled": True,
        "autoTopicCreationOverride": {"allowAutoTopicCreation": True},
        "schema_compatibility_strategy": "FORWARD",
        "scalableTopicAutoScalePolicy": {"enabled": False},
        "auth_policies": {
            "namespace_auth": {"app": ["produce"]},
            "destination_auth": {"persistent://public/default-2/orders": {"billing": ["consume"]}},
            "subscription_auth_roles": {},
        },
    }

    assert rest.call("PUT", path, policies).status_code == 204
    assert rest.call("PUT", path, {"retention_policies": {"retentionTimeInMinutes": 1}}).status_code == 204

    assert rest.json(f"{path}/retention") == policies["retention_policies"]
    assert rest.json(f"{path}/quota")["quota"] == {"messageTtlSeconds": -1, "subscriptionExpirySeconds": 120}
    assert rest.json(f"{path}/deduplication") is True
    assert rest.json(f"{path}/autoTopicCreation")["allowAutoTopicCreation"]
    assert rest.json(f"{path}/schemaCompatibilityStrategy") == "FORWARD"
    assert rest.json(f"{path}/scalableTopicAutoScalePolicy") == {"enabled": False}
    assert rest.json(f"{path}/permissions") == {"app": ["produce"]}
    assert rest.json("/admin/v2/scalable/public/default-2/orders/permissions")["billing"] == ["consume"]


def test_force_does_not_delete_a_tenant_with_namespaces(rest: Rest) -> None:
    assert rest.error("DELETE", "/admin/v2/tenants/public?force=true") == (409, "tenant_not_empty")
