"""The `--pulsar` option: its server settings, and a check that the payloads are in Pulsar."""

import argparse
import os
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from launch.config import load_settings
from launch.embedded.pulsar import saved_admin_url
from launch.processes.process import LaunchError
from scalable.client import Admin
from scalable.domain.errors import ScalableError
from scalable.domain.names import TopicName
from scalable.pulsar.admin import PulsarAdmin
from scalable.pulsar.client import PulsarConfig

DIRECTORY = "pulsar"
"""The standalone's directory within the data directory."""
TIMEOUT_SECONDS = 30


@dataclass(frozen=True)
class Payloads:
    """A topic's payload bytes in each backend according to the index, and its size according to Pulsar."""

    postgres_bytes: int
    pulsar_bytes: int
    broker_bytes: int

    def problems(self) -> Iterator[str]:
        if self.pulsar_bytes <= self.postgres_bytes:
            yield (
                f"pulsar_bytes is {self.pulsar_bytes}, expected more than {self.postgres_bytes};"
                " start the instance with --pulsar, and publish enough events"
            )
        if self.broker_bytes < self.pulsar_bytes:
            yield f"broker_bytes is {self.broker_bytes}, expected at least {self.pulsar_bytes}"


def add_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--pulsar",
        action="store_true",
        help="store the payloads in Apache Pulsar; starts a standalone unless PULSAR_URL is set",
    )


def server_settings() -> dict[str, str]:
    """Send batches of every size to Pulsar, because those of the demo and the soak test are small."""
    inline_bytes = os.environ.get("SCALABLE_PULSAR_INLINE_BYTES") or "0"
    return {"SCALABLE_STORAGE_BACKEND": "pulsar", "SCALABLE_PULSAR_INLINE_BYTES": inline_bytes}


def is_external() -> bool:
    return bool(os.environ.get("PULSAR_URL"))


def check_cluster(data_directory: Path) -> None:
    """Raise LaunchError unless the instance's Pulsar cluster responds."""
    try:
        with _connect(data_directory) as pulsar:
            pulsar.get("clusters")
    except ScalableError as error:
        raise LaunchError(error.reason, "check PULSAR_ADMIN_URL, the token and the TLS settings") from None


def locate_payloads(admin: Admin, topic: TopicName, data_directory: Path) -> Payloads:
    """Ask both a node and Pulsar itself how much of the topic is in Pulsar."""
    policy = admin.get_storage_policy(topic)
    segment_topic = re.compile(rf"-{admin.get_topic(topic)['incarnation']}-\d+-\w+$")
    with _connect(data_directory) as pulsar:
        names = pulsar.get(f"persistent/{load_settings()['SCALABLE_PULSAR_NAMESPACE']}")
        broker_bytes = sum(
            pulsar.get(f"{name.replace('://', '/')}/stats")["storageSize"]
            for name in filter(segment_topic.search, names)
        )
    return Payloads(policy["postgresBytes"], policy["pulsarBytes"], broker_bytes)


def _connect(data_directory: Path) -> PulsarAdmin:
    settings = load_settings()
    admin_url = settings["PULSAR_ADMIN_URL"] or saved_admin_url(data_directory / DIRECTORY)
    if admin_url is None:
        raise LaunchError("the running instance has no Apache Pulsar", "restart it with `./run up --pulsar`")
    config = PulsarConfig(
        admin_url=admin_url,
        token=settings["PULSAR_TOKEN"],
        tls_ca=settings["PULSAR_TLS_CA"],
        tls_cert=settings["PULSAR_TLS_CERT"],
        tls_key=settings["PULSAR_TLS_KEY"],
    )
    return PulsarAdmin(config, timeout_seconds=TIMEOUT_SECONDS)
