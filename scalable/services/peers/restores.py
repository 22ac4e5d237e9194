"""Replace the installation id when its database was restored or copied.

A restored database reuses offsets. Under the old id, peers would discard its new messages as duplicates.
"""

import logging

from django.db import transaction

from scalable.metadata.peers import installation, links, peers
from scalable.services.audit import log as audit_log
from scalable.services.peers.registry import delete_peer

logger = logging.getLogger(__name__)


@transaction.atomic
def renew_installation(installation_id: str, *, evidence: str) -> None:
    """Replace this id and restart all links, unless another process has already replaced it."""
    if installation.replace_id(installation_id):
        links.restart(links.lock_all())
        _audit(installation_id, actor="replicator")
        logger.warning("Replaced the installation id %s: %s", installation_id, evidence)


@transaction.atomic
def detach() -> str:
    """Delete all peers and take a new identity. Return the new installation id."""
    peers.lock_all()
    for peer in peers.read_all():
        delete_peer(name=peer.name, force=True)
    previous_id = installation.get_installation().installation_id
    installation.replace_identity()
    _audit(previous_id, actor="manage.py detach_installation")
    return installation.get_installation().installation_id


def _audit(previous_id: str, *, actor: str) -> None:
    after = {"installationId": installation.get_installation().installation_id}
    audit_log.record(
        "installation.renew", "installation", actor=actor, before={"installationId": previous_id}, after=after
    )
