"""Attach, update and detach Pulsar clusters, and set their topics' modes. The poller acts on the changes."""

import re
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import httpx
from django.conf import settings
from django.db import transaction

from scalable.domain.attached.obstacles import OLDEST_SAFE_VERSION, BrokerVersion
from scalable.domain.attached.topics import Allowance, Attachment, Mode, validate_cluster
from scalable.domain.errors import (
    AttachmentConflict,
    InvalidParameter,
    NamespacesRemoved,
    PulsarNotConfigured,
    PulsarUnavailable,
    TopicNotAttached,
)
from scalable.domain.names import NamespaceName, TopicName, is_attached
from scalable.domain.oauth2 import OAuth2Client
from scalable.metadata import attached, topics
from scalable.metadata.attached import ClusterRecord, Versions
from scalable.metadata.clock import database_now
from scalable.metadata.subscriptions import get_incarnation
from scalable.pulsar import scalable_topics
from scalable.pulsar.admin import PulsarAdmin
from scalable.pulsar.all_brokers import locate_brokers
from scalable.pulsar.broker import connect_to_any
from scalable.pulsar.client import PulsarConfig
from scalable.pulsar.versions import find_version_without_scalable_topics, read_versions
from scalable.services import audit
from scalable.services.attached import credentials, selection
from scalable.services.attached.in_place_migrations import end_migrations
from scalable.services.attached.mirror import publish_changes
from scalable.services.attached.obstacles import cluster_target

MAX_CLUSTERS = 8
MAX_PORT = 65_535
_ADDRESS = r"([\w.-]+|\[[0-9a-fA-F:]+\])(:\d{1,5})?"
SERVICE_URL = re.compile(rf"pulsar(\+ssl)?://{_ADDRESS}(,{_ADDRESS})*", re.ASCII)


def list_clusters() -> list[ClusterRecord]:
    return attached.list_clusters()


def get_cluster(*, name: str) -> ClusterRecord:
    """Return a cluster's settings and state. Raises AttachedClusterNotFound."""
    return attached.read_cluster(name)


def attach_cluster(
    *,
    name: str,
    admin_url: str,
    service_url: str = "",
    token: str = "",
    oauth2: OAuth2Client | None = None,
    ca_certificate: str = "",
    client_certificate: str = "",
    client_key: str = "",
    namespaces: Sequence[str] = (),
    mode: Mode = "observe",
    allows: Sequence[Allowance] = (),
) -> None:
    """Check that a cluster responds, and start polling it.

    Raises InvalidParameter, InvalidName, AttachmentConflict, SecretKeyRequired or PulsarRefused.
    """
    validate_cluster(name)
    selected = _parse_namespaces(namespaces)
    config = PulsarConfig(
        admin_url=_parse_url(admin_url),
        service_url=_parse_service_url(service_url),
        token=token,
        tls_ca_pem=ca_certificate,
        tls_cert_pem=client_certificate,
        tls_key_pem=client_key,
        broker_hosts=tuple(settings.PULSAR_BROKER_HOSTS),
    )
    _check_allowances(allows, config.service_url)
    config, columns = credentials.prepare(config, oauth2)
    brokers = _check_connection(config, selected)
    _check_existence(config, selected)

    with transaction.atomic():
        attached.lock_settings()
        taken_names = [cluster.name for cluster in attached.list_clusters()]
        if name in taken_names:
            raise AttachmentConflict(cluster=name, problem="the name is in use")
        if len(taken_names) >= MAX_CLUSTERS:
            raise AttachmentConflict(cluster=name, problem=f"the limit is {MAX_CLUSTERS} clusters")
        _check_url_unused(name, config.admin_url)

        columns |= {"mode": mode, "namespaces": selected, "allows": sorted(set(allows))}
        attached.insert_cluster(name, token_saved_at=database_now(), **columns)
        attached.write_versions(name, Versions(brokers, upgrade_confirmed_at=None))
        audit.record("pulsar.attach", cluster_target(name), after=_describe(attached.read_cluster(name)))


def update_cluster(
    *,
    name: str,
    admin_url: str | None = None,
    service_url: str | None = None,
    token: str | None = None,
    oauth2: OAuth2Client | None = None,
    ca_certificate: str | None = None,
    client_certificate: str | None = None,
    client_key: str | None = None,
    namespaces: Sequence[str] | None = None,
    mode: Mode | None = None,
    allows: Sequence[Allowance] | None = None,
    brokers_upgraded: bool | None = None,
    force: bool = False,
) -> None:
    """Change the settings that are not None. Only new connection settings need a reachable cluster.

    `brokers_upgraded` confirms the version of the brokers that cannot be asked. A new URL withdraws that.
    `token` and `oauth2` replace each other, so an empty token removes either.
    `force` accepts namespaces that Pulsar lacks, and the deletion of those that are left out.

    Raises AttachedClusterNotFound, CredentialUnreadable, NamespacesRemoved or any error of `attach_cluster`.
    """
    columns: dict[str, Any] = {} if mode is None else {"mode": mode}
    if namespaces is not None:
        columns["namespaces"] = _parse_namespaces(namespaces)
    if allows is not None:
        columns["allows"] = sorted(set(allows))

    # Without the lock, a secret that another update has just stored could be sent to the previous URL.
    with transaction.atomic():
        attached.lock_settings()
        before = attached.read_cluster(name)
        url = before.admin_url if admin_url is None else _parse_url(admin_url)
        service_url = before.service_url if service_url is None else _parse_service_url(service_url)

        change = credentials.Change(token, oauth2, ca_certificate, client_certificate, client_key)
        if url != before.admin_url or service_url not in {before.service_url, ""}:
            change = change.without_stored_secrets(before)
        new_credentials = None if change == credentials.Change() else change.apply(name)

    if service_url != before.service_url:
        columns["service_url"] = service_url
    brokers = config = None
    if new_credentials:
        config, client = new_credentials
        config = replace(config, admin_url=url, service_url=service_url)
        config, connection_columns = credentials.prepare(config, client)
        brokers = _check_connection(config, columns.get("namespaces", before.namespaces))
        columns |= connection_columns
    if token is not None:
        columns["token_saved_at"] = database_now()

    checks_namespaces = namespaces is not None and not force
    if checks_namespaces:
        _check_added(before, columns["namespaces"], config)

    with transaction.atomic():
        attached.lock_settings()
        if checks_namespaces:
            _refuse_removal(attached.read_cluster(name), columns["namespaces"])
        _check_url_unused(name, url)
        if brokers_upgraded is None and url != before.admin_url:
            brokers_upgraded = False
        _update_versions(name, brokers, is_upgrade_confirmed=brokers_upgraded)
        _write(name, columns)
        updated = attached.read_cluster(name)
        _check_allowances(updated.allows, updated.service_url)

        after = _describe(updated) | {
            "tokenChanged": token is not None or oauth2 is not None,
            "clientCertificateChanged": client_key is not None,
        }
        audit.record("pulsar.update", cluster_target(name), before=_describe(before), after=after)


def preview_namespaces(*, name: str, namespaces: Sequence[str] | None) -> dict[str, int]:
    """Return the topic count of each namespace that a new selection would delete on this server.

    Raises AttachedClusterNotFound, InvalidName, InvalidParameter or CredentialUnreadable.
    """
    cluster = attached.read_cluster(name)
    selected = cluster.namespaces if namespaces is None else _parse_namespaces(namespaces)
    _check_added(cluster, selected)
    return selection.count_removed(cluster, selected)


def _check_added(cluster: ClusterRecord, selected: Sequence[str], config: PulsarConfig | None = None) -> None:
    if added := [namespace for namespace in selected if namespace not in cluster.namespaces]:
        _check_existence(config or attached.read_config(cluster.name), added)


def _check_existence(config: PulsarConfig, namespaces: Sequence[str]) -> None:
    with PulsarAdmin(config) as admin:
        selection.check_existence(admin, namespaces)


def _refuse_removal(cluster: ClusterRecord, selected: Sequence[str]) -> None:
    if removed := selection.count_removed(cluster, selected):
        raise NamespacesRemoved(namespaces=", ".join(removed), topics=sum(removed.values()))


@transaction.atomic
def detach_cluster(*, name: str, force: bool = False) -> None:
    """Stop scaling a cluster's topics. The poller then restores their overrides and deletes the mirrors.

    With `force`, the poller gives up on an override after one attempt, and unfinished migrations fail.
    Raises AttachedClusterNotFound, or without `force` AttachmentConflict.
    """
    attached.lock_settings()
    before = _describe(attached.read_cluster(name))
    end_migrations(name, force=force)
    _write(name, {"detaching": True, "forced": force})
    audit.record("pulsar.detach", cluster_target(name), before=before, after={"force": force})


def get_attachment(*, name: TopicName) -> Attachment:
    """Return the state of an attached topic. Raises TopicNotFound or TopicNotAttached."""
    incarnation = get_incarnation(name)
    if not is_attached(name.tenant):
        raise TopicNotAttached(topic=str(name))
    return attached.read_mirror(incarnation)


@transaction.atomic
def set_topic_mode(*, name: TopicName, mode: Mode | None) -> None:
    """Set a topic's mode, or with None inherit the cluster's. Raises TopicNotFound or TopicNotAttached."""
    attachment = get_attachment(name=name)
    attached.schedule_poll(attachment.cluster)
    topics.lock_row(attachment.incarnation)
    attached.update_mirror(attachment.incarnation, mode=mode, read_at_ms=None)
    publish_changes([attachment])
    audit.record("pulsar.mode", name, before={"mode": attachment.topic_mode}, after={"mode": mode})


def _update_versions(
    name: str, brokers: Sequence[BrokerVersion] | None, *, is_upgrade_confirmed: bool | None
) -> None:
    """None leaves a value as it is."""
    stored = attached.lock_versions(name)
    brokers = stored.brokers if brokers is None else brokers
    is_outdated = any(broker.is_outdated for broker in brokers)
    if is_upgrade_confirmed and is_outdated:
        problem = f"a broker has reported a version before {OLDEST_SAFE_VERSION}"
        raise InvalidParameter(parameter="brokersUpgraded", value=True, problem=problem)

    confirmed_at = stored.upgrade_confirmed_at
    if is_upgrade_confirmed:
        confirmed_at = confirmed_at or database_now()
    elif is_upgrade_confirmed is False or is_outdated:
        confirmed_at = None
    attached.write_versions(name, Versions(brokers, confirmed_at))


def _write(name: str, columns: dict[str, Any]) -> None:
    attached.schedule_poll(name, **columns)
    publish_changes(attached.list_mirrors(name))


def _parse_namespaces(names: Sequence[str]) -> list[str]:
    return sorted({NamespaceName.parse(name).path for name in names})


def _parse_url(text: str) -> str:
    if text.strip().lower().startswith(("pulsar://", "pulsar+ssl://")):
        problem = (
            "a pulsar:// address is the service URL. The admin URL is the address of the brokers' web "
            "service, such as http://pulsar:8080 or https://pulsar:8443"
        )
        raise InvalidParameter(parameter="adminUrl", value="***", problem=problem)

    try:
        url = httpx.URL(text.strip())
        is_valid = url.scheme in {"http", "https"} and url.host and 0 <= (url.port or 0) <= MAX_PORT
    except httpx.InvalidURL, ValueError:
        is_valid = False

    has_forbidden_character = not text.isascii() or any(character in text.strip() for character in "@?# ")
    if not is_valid or has_forbidden_character:
        # The error omits the value, which may contain a password.
        problem = "it must be an http or https URL without credentials or a query, such as http://pulsar:8080"
        raise InvalidParameter(parameter="adminUrl", value="***", problem=problem)
    return str(url).rstrip("/").removesuffix("/admin/v2")


def _parse_service_url(text: str) -> str:
    url = text.strip().rstrip("/")
    if url.lower().startswith(("http://", "https://")):
        problem = (
            "an HTTP address is the admin URL. The service URL is the address that Pulsar's clients use, "
            "such as pulsar://pulsar:6650 or pulsar+ssl://pulsar:6651"
        )
        raise InvalidParameter(parameter="serviceUrl", value="***", problem=problem)
    if url and not SERVICE_URL.fullmatch(url):
        problem = "it must be a pulsar or pulsar+ssl URL without credentials, such as pulsar://pulsar:6650"
        raise InvalidParameter(parameter="serviceUrl", value="***", problem=problem)
    return url


def _check_allowances(allows: Sequence[Allowance], service_url: str) -> None:
    if "messages" in allows and not service_url:
        problem = "reading messages needs the brokers' address, such as pulsar://pulsar:6650"
        raise InvalidParameter(parameter="serviceUrl", value="", problem=problem)
    if "produce" in allows and "messages" not in allows:
        problem = "sending needs the topic's schema, so also allow reading messages and schemas ('messages')"
        raise InvalidParameter(parameter="allows", value="produce", problem=problem)


def _check_url_unused(name: str, url: str) -> None:
    for cluster in attached.list_clusters():
        if cluster.admin_url == url and cluster.name != name:
            raise AttachmentConflict(cluster=name, problem=f"its URL is already attached as {cluster.name}")


def _check_connection(config: PulsarConfig, namespaces: Sequence[str]) -> list[BrokerVersion]:
    """Return the brokers' versions."""
    try:
        with PulsarAdmin(config) as admin:
            if not namespaces:
                scalable_topics.list_tenants(admin)
            _check_scalable_topics(admin, namespaces[0] if namespaces else "public/default")
            if config.service_url:
                _check_service_url(config)
            return read_versions(admin, locate_brokers(admin), namespaces)
    except PulsarNotConfigured as error:
        raise InvalidParameter(parameter="caCertificate", value="***", problem=error.problem) from None
    except PulsarUnavailable as error:  # Clients would retry this error, but the usual cause is a wrong URL.
        raise InvalidParameter(parameter="adminUrl", value=config.admin_url, problem=error.problem) from None


def _check_scalable_topics(admin: PulsarAdmin, namespace: str) -> None:
    try:
        scalable_topics.list_topics(admin, namespace)
    except PulsarUnavailable:
        version = find_version_without_scalable_topics(admin)
        if version is None:
            raise

        problem = (
            f"the cluster runs Pulsar {version}, which has no scalable topics. Upgrade it to Pulsar "
            f"{OLDEST_SAFE_VERSION} or later, or copy its topics to this server with a migration"
        )
        raise InvalidParameter(parameter="adminUrl", value=admin.config.admin_url, problem=problem) from None


def _check_service_url(config: PulsarConfig) -> None:
    url = config.service_url
    if config.token and config.admin_url.startswith("https:") and url.startswith("pulsar:"):
        problem = "use pulsar+ssl with an https admin URL, so that the token is never sent unencrypted"
        raise InvalidParameter(parameter="serviceUrl", value=url, problem=problem)

    try:
        connect_to_any(config).close()
    except (PulsarNotConfigured, PulsarUnavailable) as error:
        raise InvalidParameter(parameter="serviceUrl", value=url, problem=error.problem) from None


def _describe(cluster: ClusterRecord) -> dict[str, Any]:
    return {
        "adminUrl": cluster.admin_url,
        "serviceUrl": cluster.service_url,
        "hasClientCertificate": cluster.has_client_certificate,
        "oauth2": cluster.oauth2
        and {"issuerUrl": cluster.oauth2["issuer_url"], "clientId": cluster.oauth2["client_id"]},
        "mode": cluster.mode,
        "allows": cluster.allows,
        "namespaces": cluster.namespaces,
        "brokersUpgraded": cluster.upgrade_confirmed_at_ms is not None,
    }
