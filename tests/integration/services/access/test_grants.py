"""Grants, tenants, tokens and their database constraints."""

from collections.abc import Callable

import pytest
from django.db import IntegrityError, connection, transaction
from pytest_django.fixtures import Settings

from scalable.domain.access import GRANTABLE, INSTALLATION, Permission, Scope, Subject, implied
from scalable.domain.errors import (
    AccessQuotaExceeded,
    InvalidName,
    InvalidParameter,
    NamespaceDeleting,
    NamespaceNotFound,
    ScalableError,
    TenantExists,
    TenantNotEmpty,
    TenantNotFound,
    TenantProtected,
    TokenNotFound,
)
from scalable.domain.names import TopicName
from scalable.metadata.clock import ClockTimestamp
from scalable.models import Namespace
from scalable.models.access import Grant, ServiceToken, Tenant
from scalable.services.access import authorization, grants, tenants, tokens
from scalable.services.topics import lifecycle as topics
from scalable.services.topics import namespaces

pytestmark = [pytest.mark.core, pytest.mark.django_db]

ACTOR = "test"
TENANT = Scope("public")
NAMESPACE = Scope("public", "default")
TOPIC = Scope("public", "default", "orders")
OTHERS = [Scope("publi"), Scope("public", "defaul"), Scope("public", "default", "order"), Scope("Public")]


def grant(scope: Scope, *actions: str, role: str = "worker") -> None:
    grants.grant(scope=scope, role=role, actions=actions, actor=ACTOR)


def is_allowed(permission: Permission, scope: Scope, *, role: str = "worker") -> bool:
    return authorization.has_permission(subject=Subject(role), permission=permission, scope=scope)


@pytest.mark.parametrize("scope", [TENANT, NAMESPACE, TOPIC])
@pytest.mark.parametrize("action", sorted(GRANTABLE))
def test_grant_applies_to_nested_scopes(scope: Scope, action: Permission) -> None:
    grant(scope, action)
    for target in (TENANT, NAMESPACE, TOPIC):
        permissions = {permission for permission in GRANTABLE if is_allowed(permission, target)}
        assert permissions == (implied(frozenset({action})) if scope in target.enclosing else set())
    for target in (other for other in OTHERS if scope not in other.enclosing):
        assert not any(
            is_allowed(permission, target)
            for permission in Permission
            if permission not in {Permission.AUTHENTICATED, Permission.TRANSACT}
        )
    assert not any(is_allowed(permission, TOPIC, role="other") for permission in GRANTABLE)


@pytest.mark.parametrize(("scope", "action"), [(TENANT, "metrics"), (INSTALLATION, "admin")])
def test_only_metrics_is_granted_on_the_installation(scope: Scope, action: str) -> None:
    with pytest.raises((InvalidParameter, TenantProtected)):
        grant(scope, action)


def test_metrics_grant_reveals_no_tenant() -> None:
    grant(INSTALLATION, "metrics")
    assert tenants.list_tenants(subject=Subject("worker"), limit=10) == ([], 0)


def test_grants_combine_and_are_revoked_independently() -> None:
    grant(TENANT, "lookup")
    grant(NAMESPACE, "produce")
    grant(TOPIC, "consume")
    assert grants.effective_grants(scope=TOPIC) == {"worker": {"lookup", "produce", "consume"}}
    assert grants.list_grants(scope=NAMESPACE) == {"worker": {"produce"}}
    grants.revoke(scope=NAMESPACE, role="worker", actor=ACTOR)
    assert (
        is_allowed(Permission.PRODUCE, TOPIC),
        is_allowed(Permission.CONSUME, TOPIC),
        is_allowed(Permission.LOOKUP, NAMESPACE),
    ) == (
        *(False, True),
        True,
    )
    grants.revoke(scope=NAMESPACE, role="worker", actor=ACTOR)


def test_grant_replaces_previous_grant() -> None:
    grant(TOPIC, "produce", "consume")
    grant(TOPIC, "consume")
    assert (is_allowed(Permission.PRODUCE, TOPIC), is_allowed(Permission.CONSUME, TOPIC)) == (False, True)


def test_deleting_a_scope_deletes_its_grants() -> None:
    topics.create_topic(name=TopicName("public", "default", "orders"), actor=ACTOR)
    grant(TOPIC, "produce")
    topics.delete_topic(name=TopicName("public", "default", "orders"), actor=ACTOR)
    assert not is_allowed(Permission.PRODUCE, TOPIC)
    namespaces.create_namespace(tenant="public", namespace="brief")
    grant(Scope("public", "brief"), "admin")
    grant(Scope("public", "brief", "t"), "admin")
    namespaces.delete_namespace(tenant="public", namespace="brief", actor=ACTOR)
    assert not is_allowed(Permission.ADMIN, Scope("public", "brief", "t"))
    assert not Grant.objects.exists()


INVALID_GRANTS: list[tuple[Scope, str, list[str], type[ScalableError]]] = [
    (Scope("nowhere"), "worker", ["lookup"], TenantNotFound),
    (Scope("public", "nowhere"), "worker", ["lookup"], NamespaceNotFound),
    (Scope("public", "nowhere", "t"), "worker", ["lookup"], NamespaceNotFound),
    (Scope("system", "load"), "worker", ["lookup"], TenantProtected),
    (NAMESPACE, "a/b", ["lookup"], InvalidName),
    (NAMESPACE, "", ["lookup"], InvalidName),
    (Scope("public", "default", "a\x00b"), "worker", ["lookup"], InvalidName),
    (NAMESPACE, "worker", [], InvalidParameter),
    (NAMESPACE, "worker", ["superuser"], InvalidParameter),
    (NAMESPACE, "worker", ["lookup", "all"], InvalidParameter),
]


@pytest.mark.parametrize(("scope", "role", "actions", "error"), INVALID_GRANTS)
def test_rejected_grant_changes_nothing(
    scope: Scope, role: str, actions: list[str], error: type[ScalableError]
) -> None:
    with pytest.raises(error):
        grants.grant(scope=scope, role=role, actions=actions, actor=ACTOR)
    assert not Grant.objects.exists()


def test_maximum_length_names_are_accepted() -> None:
    long = "\U0001f600" * 255
    tenants.create_tenant(tenant=long, admin_roles=[long])
    namespaces.create_namespace(tenant=long, namespace=long)
    grant(Scope(long, long, long), "produce", role=long)
    grant(Scope(long, long, long), "consume", role=long)
    assert grants.list_grants(scope=Scope(long, long, long)) == {long: {"consume"}}


@pytest.mark.parametrize("role", [" worker", "worker ", "\u00a0worker"])
def test_role_with_surrounding_whitespace_is_rejected(role: str) -> None:
    with pytest.raises(InvalidName):
        grant(TOPIC, "produce", role=role)
    with pytest.raises(InvalidName):
        tenants.create_tenant(tenant="another", admin_roles=[role])
    with pytest.raises(InvalidName):
        tenants.update_tenant(tenant=TOPIC.tenant, admin_roles=[role], actor=ACTOR)


def test_existing_admin_role_is_not_revalidated() -> None:
    Tenant.objects.filter(name=TOPIC.tenant).update(admin_roles=[" of-old"])
    tenants.update_tenant(tenant=TOPIC.tenant, admin_roles=[" of-old", "new"], actor=ACTOR)
    assert Tenant.objects.get(name=TOPIC.tenant).admin_roles == [" of-old", "new"]


def test_grant_and_token_quotas_are_enforced(settings: Settings, monkeypatch: pytest.MonkeyPatch) -> None:
    settings.SCALABLE_MAX_GRANTS = settings.SCALABLE_MAX_TOKENS = 2
    grant(TOPIC, "lookup", role="one")
    grant(TENANT, "lookup", role="two")
    grant(TOPIC, "admin", role="one")
    with pytest.raises(AccessQuotaExceeded):
        grant(TOPIC, "lookup", role="three")
    monkeypatch.setattr(grants, "ROLES_PER_SCOPE", 1)
    settings.SCALABLE_MAX_GRANTS = 10
    with pytest.raises(AccessQuotaExceeded):
        grant(TOPIC, "lookup", role="three")
    for _ in range(2):
        tokens.issue_token(role="worker", actor=ACTOR)
    with pytest.raises(AccessQuotaExceeded):
        tokens.issue_token(role="worker", actor=ACTOR)


# Tenants


def test_tenant_admin_has_all_permissions_in_tenant_except_replicate() -> None:
    tenants.update_tenant(tenant="public", admin_roles=["boss", "boss"], actor=ACTOR)
    assert tenants.get_tenant(tenant="public").admin_roles == ("boss",)
    denied = {permission for permission in GRANTABLE if not is_allowed(permission, TOPIC, role="boss")}
    assert denied == {Permission.REPLICATE}
    assert not is_allowed(Permission.ADMIN, Scope("elsewhere"), role="boss")
    grant(TENANT, "lookup", role="boss")
    assert is_allowed(Permission.ADMIN, TOPIC, role="boss")
    tenants.update_tenant(tenant="public", admin_roles=[], actor=ACTOR)
    assert (
        is_allowed(Permission.ADMIN, TOPIC, role="boss"),
        is_allowed(Permission.LOOKUP, TOPIC, role="boss"),
    ) == (
        False,
        True,
    )


def test_tenant_is_created_and_deleted_with_its_grants() -> None:
    tenants.create_tenant(tenant="acme")
    with pytest.raises(TenantExists):
        tenants.create_tenant(tenant="acme")
    namespaces.create_namespace(tenant="acme", namespace="shop")
    grant(Scope("acme"), "admin")
    with pytest.raises(TenantNotEmpty):
        tenants.delete_tenant(tenant="acme", actor=ACTOR)
    namespaces.delete_namespace(tenant="acme", namespace="shop", actor=ACTOR)
    tenants.delete_tenant(tenant="acme", actor=ACTOR)
    assert not is_allowed(Permission.ADMIN, Scope("acme"))
    for call in (tenants.delete_tenant, tenants.get_tenant):
        with pytest.raises(TenantNotFound):
            call(tenant="acme", **({} if call is tenants.get_tenant else {"actor": ACTOR}))
    with pytest.raises(TenantNotFound):
        namespaces.create_namespace(tenant="acme", namespace="shop")


def test_namespace_that_is_being_deleted_gets_no_grant() -> None:
    Namespace.objects.filter(tenant="public", name="default").update(deleting=True)

    with pytest.raises(NamespaceDeleting):
        grants.grant(scope=Scope("public", "default"), role="worker", actions=["consume"], actor="test")


def test_system_tenant_is_protected() -> None:
    with pytest.raises(TenantProtected):
        tenants.update_tenant(tenant="system", admin_roles=["boss"], actor=ACTOR)
    with pytest.raises(TenantProtected):
        tenants.delete_tenant(tenant="system", actor=ACTOR)


def test_lists_contain_only_visible_scopes() -> None:
    for tenant in ("acme", "bolt"):
        tenants.create_tenant(tenant=tenant)
        for namespace in ("one", "two"):
            namespaces.create_namespace(tenant=tenant, namespace=namespace)
    grant(Scope("acme", "two", "t"), "lookup")
    worker, admin = Subject("worker"), Subject("admin", superuser=True)
    seen, total = tenants.list_tenants(subject=worker, limit=10)
    assert ([record.name for record in seen], total) == (["acme"], 1)
    assert tenants.list_namespaces(tenant="acme", subject=worker, limit=10) == (["two"], 1)
    for unseen in ("bolt", "nowhere"):
        assert tenants.list_namespaces(tenant=unseen, subject=worker, limit=10) == ([], 0)
    assert tenants.list_tenants(subject=admin, limit=10)[1] == 4
    assert tenants.list_namespaces(tenant="bolt", subject=admin, limit=1) == (["one"], 2)
    grant(Scope("bolt"), "lookup")
    assert tenants.list_namespaces(tenant="bolt", subject=worker, limit=10) == (["one", "two"], 2)


# Tokens


def test_token_value_is_not_stored_and_revocation_is_permanent() -> None:
    issued = tokens.issue_token(role="worker", ttl_seconds=60, actor="ada")
    (record,), total = tokens.list_tokens(limit=10)
    assert (record.token_id, record.role, record.created_by, total) == (issued.token_id, "worker", "ada", 1)
    assert record.expires_at_ms == issued.expires_at_ms
    assert issued.token not in str(list(ServiceToken.objects.values()))
    assert authorization.authenticate(token=issued.token).role == "worker"
    first = tokens.revoke_token(token_id=issued.token_id, actor=ACTOR)
    assert tokens.revoke_token(token_id=issued.token_id, actor=ACTOR) == first
    with pytest.raises(ScalableError, match="revoked"):
        authorization.authenticate(token=issued.token)
    with pytest.raises(TokenNotFound):
        tokens.revoke_token(token_id="unknown", actor=ACTOR)


# Database constraints


def _token() -> ServiceToken:
    return ServiceToken.objects.create(
        token_id="t", role="r", created_by="", created_at=ClockTimestamp(), revoked_at=ClockTimestamp()
    )


def _grant(**fields: object) -> Callable[[], object]:
    row = {"tenant": "public", "role": "r", "actions": ["lookup"], "created_at": ClockTimestamp(), **fields}
    return lambda: Grant.objects.create(**row)


def _twice() -> None:
    _grant()()
    _grant(actions=["admin"])()


BROKEN: dict[str, Callable[[], object]] = {
    "grant_actions-empty": _grant(actions=[]),
    "grant_actions-unknown": _grant(actions=["all"]),
    "grant_scope-gap": _grant(topic="t"),
    "grant_scope-role": _grant(role=""),
    "grant_never_in_system": _grant(tenant="system"),
    "grant_has_tenant": _grant(tenant="nowhere"),
    "grant_unique": _twice,
    "namespace_has_tenant": lambda: Namespace.objects.create(
        tenant="nowhere", name="n", created_at=ClockTimestamp()
    ),
    "namespace_has_tenant-gone": lambda: Tenant.objects.filter(name="public").delete(),
    "tenant_system_has_no_admins": lambda: Tenant.objects.filter(name="system").update(admin_roles=["r"]),
    "token_immutable-revived": lambda: ServiceToken.objects.filter(pk=_token().pk).update(revoked_at=None),
    "token_immutable-role": lambda: ServiceToken.objects.filter(pk=_token().pk).update(role="admin"),
}


@pytest.mark.parametrize("rule", BROKEN)
def test_database_rejects_invalid_rows(rule: str) -> None:
    def attempt() -> None:
        with transaction.atomic():
            BROKEN[rule]()
            connection.check_constraints()

    with pytest.raises(IntegrityError, match=rule.partition("-")[0]):
        attempt()
