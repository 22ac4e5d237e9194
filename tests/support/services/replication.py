"""Helpers for tests of peers and replication rules."""

from scalable.client import Admin
from scalable.metadata.replication import peers as peer_metadata
from scalable.metadata.replication import rules
from scalable.metadata.topics import TopicRecord, namespace_id
from scalable.models import ReplicationLink
from scalable.services.access.authorization import mint_token
from scalable.services.replication.links import apply_rules
from tests.support.replication import Site


def add_link(topic: TopicRecord, peer: str = "west") -> int:
    """Replicate a topic to a peer that does not respond, and return the id of the link."""
    tls = {"ca_certificate": "", "client_certificate": "", "client_key": ""}
    saved = peer_metadata.write(peer, url="http://127.0.0.1:1", lineage_id=peer, token="token", **tls)
    key = rules.RuleKey(
        saved.peer_id, namespace_id(topic.name.tenant, topic.name.namespace), topic.incarnation
    )
    rules.write(key, backlog_quota_bytes=2**20)
    apply_rules(seconds=60)
    return ReplicationLink.objects.get(topic_id=topic.incarnation, peer_id=saved.peer_id).pk


def connect(site: Site) -> Admin:
    return Admin(site.url, mint_token(role="admin"))
