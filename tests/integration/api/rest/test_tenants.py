"""The tenant and namespace endpoints."""

import pytest

from tests.support.rest.client import NAMESPACE, Rest

TENANTS = "/admin/v2/tenants"
NAMESPACES = "/admin/v2/namespaces"
POLICY = f"{NAMESPACES}/public/default/scalableTopicAutoScalePolicy"


def test_tenant_lifecycle(rest: Rest) -> None:
    path = f"{TENANTS}/acme"
    info = {"adminRoles": ["bob", "ada"], "allowedClusters": ["standalone"]}
    assert rest.call("PUT", path, info).status_code == 204
    assert rest.error("PUT", path, info) == (409, "tenant_exists")
    assert rest.json(path) == {"adminRoles": ["ada", "bob"], "allowedClusters": ["standalone"]}
    assert "acme" in rest.json(TENANTS)
    assert rest.call("POST", path, {"adminRoles": ["eve"]}).status_code == 204
    assert rest.json(path)["adminRoles"] == ["eve"]
    assert rest.call("PUT", f"{NAMESPACES}/acme/shop").status_code == 204
    assert rest.json(f"{NAMESPACES}/acme") == ["acme/shop"]
    assert rest.error("DELETE", path) == (409, "tenant_not_empty")
    assert rest.call("DELETE", f"{NAMESPACES}/acme/shop").status_code == 204
    assert rest.call("DELETE", path).status_code == 204
    assert rest.error("GET", path) == (404, "tenant_not_found")
    assert rest.error("DELETE", path) == (404, "tenant_not_found")
    assert rest.error("POST", path, {}) == (404, "tenant_not_found")


def test_tenant_body_is_optional_and_validated(rest: Rest) -> None:
    assert rest.call("PUT", f"{TENANTS}/plain").status_code == 204
    assert rest.error("PUT", f"{TENANTS}/far", {"allowedClusters": ["us-west"]}) == (
        412,
        "cluster_not_found",
    )
    assert rest.error("PUT", f"{TENANTS}/odd", {"admins": []}) == (400, "unknown_field")


@pytest.mark.parametrize("method", ["POST", "DELETE"])
def test_system_tenant_is_protected(rest: Rest, method: str) -> None:
    assert rest.error(method, f"{TENANTS}/system", {} if method == "POST" else None) == (
        412,
        "tenant_protected",
    )


def test_lists_are_paginated_with_total_header(rest: Rest) -> None:
    for number in range(3):
        rest.call("PUT", f"{NAMESPACES}/public/n{number}")
    response = rest.call("GET", f"{NAMESPACES}/public?limit=2&offset=1")
    assert response.json() == ["public/n0", "public/n1"]
    assert response["X-Scalable-Total"] == "4"
    assert int(rest.call("GET", f"{TENANTS}?limit=1")["X-Scalable-Total"]) >= 2
    assert rest.error("GET", f"{NAMESPACES}/nowhere") == (404, "tenant_not_found")


def test_lists_show_only_accessible_items(rest: Rest) -> None:
    rest.call("PUT", f"{TENANTS}/acme", {"adminRoles": ["ada"]})
    rest.call("PUT", f"{NAMESPACES}/acme/shop")
    assert Rest("ada").json(TENANTS) == ["acme"]
    assert Rest("ada").json(f"{NAMESPACES}/acme") == ["acme/shop"]
    assert Rest("ada").json(f"{NAMESPACES}/public") == []
    assert Rest("nobody").json(TENANTS) == []


def test_get_namespace_returns_policies(rest: Rest) -> None:
    path = f"{NAMESPACES}/public/default"
    rest.call("POST", f"{path}/retentionPolicy", {"retentionSeconds": 60})
    rest.call("POST", POLICY, {"maxSegments": 8})
    body = rest.json(path)
    assert body.pop("createdAtMs") > 0
    assert body == {
        "scalableTopicAutoScalePolicy": {"maxSegments": 8},
        "retentionSeconds": 60,
        "sessionGraceSeconds": None,
        "deleted": False,
    }
    assert rest.error("GET", f"{NAMESPACES}/public/nowhere") == (404, "namespace_not_found")


def test_topics_inherit_namespace_policy(rest: Rest) -> None:
    rest.call("PUT", f"{NAMESPACE}/orders")
    assert rest.call("GET", POLICY).status_code == 204
    assert rest.call("POST", POLICY, {"maxSegments": 8}).status_code == 204
    assert rest.json(POLICY) == {"maxSegments": 8}
    effective = rest.json(f"{NAMESPACE}/orders/autoScalePolicy/effective")
    assert (effective["policy"]["maxSegments"], effective["sources"]["maxSegments"]) == (8, "namespace")
    for _ in range(2):
        assert rest.call("DELETE", POLICY).status_code == 204
    assert rest.call("GET", POLICY).status_code == 204


@pytest.mark.parametrize(
    ("body", "rejection"),
    [
        ({"minSegments": 1_000_000}, (412, "policy_invalid")),
        ({"splitMsgRateInThreshold": 0}, (412, "policy_invalid")),
        ({"splitCooldownSeconds": -1}, (412, "policy_invalid")),
        ({"maxSegments": "many"}, (400, "malformed_policy")),
        ({"unheard": 1}, (400, "unknown_field")),
        ([], (400, "malformed_body")),
    ],
)
def test_invalid_namespace_policy_is_rejected(rest: Rest, body: object, rejection: tuple[int, str]) -> None:
    assert rest.error("POST", POLICY, body) == rejection
    assert rest.call("GET", POLICY).status_code == 204


def test_ignored_merge_threshold_does_not_limit_the_split_threshold(rest: Rest) -> None:
    policy = {"profile": "recommended", "splitMsgRateInThreshold": 40}
    assert rest.call("POST", POLICY, policy).status_code == 204
    assert rest.error("POST", POLICY, policy | {"mergeTargetShare": 0}) == (412, "policy_invalid")


def test_topic_policy_is_validated_against_namespace(rest: Rest) -> None:
    rest.call("PUT", f"{NAMESPACE}/orders")
    rest.call("POST", POLICY, {"mergeMsgRateInThreshold": 5_000, "mergeTargetShare": 0})
    own = f"{NAMESPACE}/orders/autoScalePolicy"
    assert rest.error("POST", own, {"splitMsgRateInThreshold": 2_000}) == (412, "policy_invalid")
    merge_never = {f"merge{axis}Threshold": 0 for axis in ("MsgRateIn", "MsgRateOut")}
    assert rest.call("POST", own, merge_never).status_code == 204
