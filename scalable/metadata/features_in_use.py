"""Queries that tell whether an optional feature is in use. Each reads at most a few rows."""

from scalable.db.prepared import Query


def _any(*tables: str) -> Query[bool]:
    exists = " OR ".join(f"EXISTS (SELECT FROM {table})" for table in tables)
    return Query(f"SELECT {exists}", lambda rows: bool(rows[0][0]))


has_unfinished_operations = _any("scalable_operation WHERE outcome IS NULL")
has_deleting_namespaces = _any("scalable_namespace WHERE deleting")
has_open_transactions = _any("transaction_header WHERE ended_at IS NULL")
has_transaction_records = _any("transaction_header", "transaction_label")
has_recent_jobs = _any("scalable_sparkjob WHERE ended_at IS NULL OR ended_at > now() - interval '5 minutes'")
"""A job that ends can push an old one out of the table, and the old one's output must then be deleted."""
has_peers = _any("scalable_peer")
has_peers_or_sources = _any("scalable_peer", "scalable_replicationsource")
has_replicated_subscriptions = _any("scalable_subscriptionreplication")
has_attached_clusters = _any("scalable_attachedcluster")
has_migrations = _any("scalable_topicmigration", "scalable_inplacemigration")
has_pending_migrations = _any(
    "scalable_topicmigration WHERE due_at IS NOT NULL", "scalable_inplacemigration WHERE due_at IS NOT NULL"
)
