"""The identity of this installation."""

import secrets
from typing import NamedTuple

from scalable.models import Installation


class InstallationRecord(NamedTuple):
    """`installation_id` changes after a restore. Peers recognize the installation by its `lineage_id`."""

    installation_id: str
    lineage_id: str


def get_installation() -> InstallationRecord:
    """Return the identity. It is created on first use, so that copies of an empty database differ."""
    row, _ = Installation.objects.get_or_create(
        pk=1, defaults={"installation_id": _new_id(), "lineage_id": _new_id()}
    )
    return InstallationRecord(row.installation_id, row.lineage_id)


def read_signing_key() -> bytes:
    return Installation.objects.get().signing_key.bytes


def replace_id(installation_id: str) -> bool:
    """Replace this installation id. Return False if another process has already replaced it."""
    return bool(
        Installation.objects.filter(installation_id=installation_id).update(installation_id=_new_id())
    )


def replace_identity() -> None:
    Installation.objects.update(installation_id=_new_id(), lineage_id=_new_id())


def _new_id() -> str:
    return secrets.token_hex(8)  # Short, because every replicated batch stores it.
