"""The REST operations that work in the tenants of attached Pulsar clusters.

All others respond with `owned_by_pulsar`, so a new endpoint cannot reach a topic without storage by accident.
"""

_OPERATIONS_BY_SUBJECT = {
    "attachment": "getAttachment setAttachmentMode",
    "tenants": "getTenant updateTenant listNamespaces getNamespace",
    "permissions": "getTenantPermissions getNamespacePermissions getTopicPermissions",
    "grants": "grantOnTenant grantOnNamespace grantOnTopic revokeOnTenant revokeOnNamespace revokeOnTopic",
    "topics": "listTopics listTopicSummaries getTopic getProperties locate getLineage listPrunedSegments",
    "stats": "getStats getStatsSummary getStatsHistory getBacklogs listSubscriptions getSubscription",
    "load": "getLoads getLoadHistory getLoadMap",
    "decisions": "listDecisions previewDecision simulatePolicy previewNamespacePolicy",
    "topic policy": "getPolicy setPolicy removePolicy getEffectivePolicy",
    "defaults": "getNamespacePolicy setNamespacePolicy removeNamespacePolicy getEffectiveNamespacePolicy",
    "layout": "split merge mergePair rebucket listOperations getOperation abortOperation retryOperation",
}
ATTACHED_OPERATIONS = frozenset(name for names in _OPERATIONS_BY_SUBJECT.values() for name in names.split())
