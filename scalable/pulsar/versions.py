"""Learn which version of Pulsar a cluster's brokers run."""

from collections.abc import Sequence
from contextlib import closing, suppress
from functools import partial
from http import HTTPStatus

import httpx

from scalable.domain.attached.obstacles import SAFE_OR_LATER, BrokerVersion, parse_version
from scalable.domain.errors import PulsarRefused, PulsarUnavailable
from scalable.domain.names import TopicName
from scalable.pulsar.admin import PulsarAdmin
from scalable.pulsar.all_brokers import MAX_BROKERS, BrokerUrls, ask_brokers
from scalable.pulsar.broker import connect_to_any
from scalable.pulsar.policies import policy_path

MAX_ANSWER_BYTES = 16_384
FIRST_SCALABLE_MAJOR_VERSION = 5


def read_versions(admin: PulsarAdmin, urls: BrokerUrls, namespaces: Sequence[str]) -> list[BrokerVersion]:
    """Ask each broker. Unless all of them answer, also ask the one behind the cluster's URL.

    `namespaces` are the cluster's selected ones, if any. Raises PulsarUnavailable.
    """
    answers = ask_brokers(urls, partial(_ask_version, admin))
    brokers = [BrokerVersion(broker, answers.get(broker)) for broker in urls]
    if 0 < len(brokers) < MAX_BROKERS and all(broker.version for broker in brokers):
        return brokers

    version = _ask_version(admin, None) or _ask_in_handshake(admin) or _probe(admin, namespaces)
    return [*brokers, BrokerVersion(None, version)]


def find_version_without_scalable_topics(admin: PulsarAdmin) -> str | None:
    """Return the version of the broker behind the cluster's URL, if it is older than Pulsar 5."""
    with suppress(PulsarUnavailable):
        version = _ask_version(admin, None)
        if version and int(version.partition(".")[0]) < FIRST_SCALABLE_MAJOR_VERSION:
            return version
    return None


def _ask_version(admin: PulsarAdmin, broker_url: httpx.URL | None) -> str | None:
    """Pulsar 5.0.1 tells any token, and later versions only a superuser's."""
    with suppress(PulsarRefused):
        response = admin.request("GET", "brokers/version", broker_url=broker_url, max_bytes=MAX_ANSWER_BYTES)
        return parse_version(response.text.strip())
    return None


def _ask_in_handshake(admin: PulsarAdmin) -> str | None:
    if admin.config.service_url:
        with suppress(PulsarRefused, PulsarUnavailable), closing(connect_to_any(admin.config)) as broker:
            return parse_version(broker.server_version.removeprefix("Pulsar Server"))
    return None


def _probe(admin: PulsarAdmin, namespaces: Sequence[str]) -> str | None:
    """Topic policies came with Pulsar 5.0.2. For a missing topic, only a broker that has them says so."""
    topic = TopicName.resolve(f"{namespaces[0] if namespaces else 'public/default'}/version-probe")
    with suppress(PulsarRefused):
        response = admin.request(
            "GET", policy_path(topic, "retention"), allow=(HTTPStatus.NOT_FOUND,), max_bytes=MAX_ANSWER_BYTES
        )
        if b"Scalable topic not found" in response.content:
            return SAFE_OR_LATER
    return None
