"""Name a rejected request as the services name the same change, so that one audit filter finds both."""

from collections.abc import Mapping

from scalable.domain.names import TOPIC_SCHEME

_OPERATIONS_BY_ACTION = {
    "grant.remove": ("revokeOnTenant", "revokeOnNamespace", "revokeOnTopic"),
    "grant.set": ("grantOnTenant", "grantOnNamespace", "grantOnTopic"),
    "job.cancel": ("cancelJob",),
    "schedule.pause": ("pauseSchedule",),
    "schedule.resume": ("resumeSchedule",),
    "schedule.run": ("runSchedule",),
    "job.start": ("startJob",),
    "migration.cancel": ("cancelMigration",),
    "migration.cut_over": ("cutOverMigration",),
    "migration.resume": ("resumeMigration",),
    "migration.start": ("migrate",),
    "namespace.create": ("createNamespace",),
    "namespace.delete": ("deleteNamespace",),
    "namespace.policy": ("setNamespacePolicy", "removeNamespacePolicy"),
    "namespace.storage": ("setNamespaceStoragePolicy", "removeNamespaceStoragePolicy"),
    "namespace.quota": ("setNamespaceQuota", "removeNamespaceQuota"),
    "namespace.retention": (
        "setNamespaceRetention",
        "removeNamespaceRetention",
        "setPulsarRetention",
        "removePulsarRetention",
    ),
    "namespace.session_grace": ("setNamespaceSessionGrace", "removeNamespaceSessionGrace"),
    "operation.abort": ("abortOperation",),
    "operation.merge": ("merge", "mergePair"),
    "operation.rebucket": ("rebucket",),
    "operation.retry": ("retryOperation",),
    "operation.split": ("split",),
    "peer.delete": ("deletePeer",),
    "peer.set": ("setPeer",),
    "producer.delete": ("deleteProducer",),
    "replication.acknowledge_gaps": ("acknowledgeReplicationGaps", "acknowledgeNamespaceReplicationGaps"),
    "replication.enable": ("enableReplication", "enableNamespaceReplication"),
    "replication.pause": ("pauseReplication", "pauseNamespaceReplication"),
    "replication.rebind": ("rebindReplicationSource", "rebindNamespaceReplicationSource"),
    "replication.receive": ("openReplica", "receiveShipment"),
    "replication.remove": ("removeReplication", "removeNamespaceReplication"),
    "replication.resume": ("resumeReplication", "resumeNamespaceReplication"),
    "pulsar.attach": ("attachCluster",),
    "pulsar.detach": ("detachCluster",),
    "pulsar.mode": ("setAttachmentMode",),
    "pulsar.update": ("updateAttachedCluster",),
    "segment.create": ("ensureSegment",),
    "segment.cursor.create": ("ensureSegmentCursor",),
    "segment.cursor.delete": ("deleteSegmentCursor",),
    "segment.delete": ("deleteSegment",),
    "segment.terminate": ("terminateSegment",),
    "subscription.clear_backlog": ("clearBacklog", "clearSegmentBacklog"),
    "subscription.create": ("createSubscription", "holdCheckpoint"),
    "subscription.delete": ("deleteSubscription",),
    "subscription.redrive": ("redrive",),
    "subscription.replication": (
        "enableSubscriptionReplication",
        "disableSubscriptionReplication",
        "exchangeProgress",
    ),
    "subscription.seek": ("seek", "seekSegment"),
    "subscription.skip": ("skip",),
    "tenant.create": ("createTenant",),
    "tenant.delete": ("deleteTenant",),
    "tenant.update": ("updateTenant",),
    "token.issue": ("mintToken",),
    "token.revoke": ("revokeToken",),
    "topic.create": ("createTopic", "createDeadLetterTopic"),
    "topic.delete": ("deleteTopic",),
    "topic.policy": ("setPolicy", "removePolicy"),
    "topic.properties": ("setProperties",),
    "topic.publish": ("publishMessages",),
    "topic.skip_corrupt_batch": ("skipCorruptBatch",),
    "topic.storage": ("setStoragePolicy", "removeStoragePolicy"),
    "topic.quota": ("setQuota", "removeQuota"),
    "topic.retention": ("setRetention", "removeRetention"),
    "topic.session_grace": ("setSessionGrace", "removeSessionGrace"),
    "transaction.abort": ("abortTransaction",),
    "transaction.begin": ("beginTransaction",),
    "transaction.commit": ("commitTransaction",),
    "user.change": ("updateUser",),
    "user.create": ("createUser",),
    "user.delete": ("deleteUser",),
}
_ACTIONS = {
    operation: action for action, operations in _OPERATIONS_BY_ACTION.items() for operation in operations
}


def audit_action(operation_id: str) -> str:
    return _ACTIONS.get(operation_id, operation_id)


def audit_target(action: str, path: str, parameters: Mapping[str, str]) -> str:
    """Return the resource that a request addresses. The path parameters may be invalid names."""
    scope = "/".join(parameters[part] for part in ("tenant", "namespace", "topic") if part in parameters)
    if "schedule" in parameters:
        return f"schedule://{parameters['schedule']}"
    if "transaction_id" in parameters:
        return f"transactions/{parameters['transaction_id']}"
    if "role" in parameters:
        return f"{scope}/permissions/{parameters['role']}"
    if "topic" not in parameters:
        return scope or path.removeprefix("/admin/v2/")
    target = TOPIC_SCHEME + scope
    if action.startswith("segment."):
        target += f"/segments/{parameters['descriptor']}"
    if "subscription" in parameters:
        target += f"/subscriptions/{parameters['subscription']}"
    return target
