"""`Admin` calls the operations of the OpenAPI schema, and has a method for each stable one."""

import asyncio
import re
import threading
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import pytest

from scalable.api.rest.openapi import openapi_schema
from scalable.client import Admin, AsyncAdmin
from scalable.domain.errors import InvalidName
from scalable.domain.names import NamespaceName
from scalable.domain.subscriptions.checkpoint import Checkpoint
from tools.interface import STABLE

pytestmark = pytest.mark.core

NAMESPACE, TOPIC, SUBSCRIPTION = "t/n", "topic://t/n/x", "s"
SCOPE = NamespaceName.parse(NAMESPACE)
SEGMENT = "segment://t/n/x/0000-ffff-0"
NODE = "00000000-0000-4000-8000-000000000001"
TODAY = datetime.now(UTC).date().isoformat()
BODY = (
    b'{"operations": [], "decisions": [], "rollups": [], "subscriptions": [], "messages": [], "tokens": [], '
    b'"users": [], "clusters": [], "peers": [], "grants": [], "mappings": [], "transactions": [], '
    b'"getSchemaResponses": [], "version": {"version": 0}, "webhooks": [], "deliveries": [], '
    b'"done": true, "versions": [], "outlooks": [], "usage": [], "problems": [], "silences": [], '
    b'"redriven": 0, "discarded": 0, "skipped": 0, "scanned": 0, "remaining": 0, '
    b'"windows": [], "schedules": [], "migrations": [], "origins": [], "applications": [], "pauses": [], '
    b'"events": [], "segments": [], "nodes": [], "producers": [], "topics": [], "jobs": [], "namespaces": []}'
)

Call = Callable[[Any], Any]
CALLS: dict[str, Call] = {
    "listTopics": lambda admin: admin.list_topics(NAMESPACE),
    "listTopicSummaries": lambda admin: admin.list_topic_summaries(
        NAMESPACE, state="STEADY", properties={"a": "b"}
    ),
    "searchTopics": lambda admin: admin.list_topic_summaries(search="x"),
    "discardDeadLetters": lambda admin: admin.discard_dead_letters(TOPIC, reason="r", before_ms=1),
    "discardSelectedDeadLetters": lambda admin: admin.discard_selected_dead_letters(
        TOPIC, [{"segmentId": 0, "offset": 1}]
    ),
    "searchNamespaces": lambda admin: admin.search_namespaces("n"),
    "getIdentity": lambda admin: admin.get_identity(),
    "getTopic": lambda admin: admin.get_topic(TOPIC),
    "createTopic": lambda admin: admin.create_topic(TOPIC, properties={"a": "b"}),
    "deleteTopic": lambda admin: admin.delete_topic(TOPIC, expected_epoch=1),
    "getProperties": lambda admin: admin.get_properties(TOPIC),
    "setProperties": lambda admin: admin.set_properties(TOPIC, {"a": "b"}, expected_epoch=1),
    "migrate": lambda admin: admin.migrate(TOPIC, source="old", segments=2),
    "listMigrations": lambda admin: admin.list_migrations(),
    "getMigration": lambda admin: admin.get_migration(TOPIC),
    "cutOverMigration": lambda admin: admin.cut_over_migration(TOPIC, terminate_source="old"),
    "resumeMigration": lambda admin: admin.resume_migration(TOPIC),
    "cancelMigration": lambda admin: admin.cancel_migration(TOPIC),
    "split": lambda admin: admin.split(TOPIC, 0, boundaries=[1]),
    "merge": lambda admin: admin.merge(TOPIC, [0, 1], expected_epoch=1),
    "mergePair": lambda admin: admin.merge_pair(TOPIC, 0, 1),
    "rebucket": lambda admin: admin.rebucket(TOPIC, 0, 4),
    "listOperations": lambda admin: admin.list_operations(TOPIC, unfinished=True),
    "getOperation": lambda admin: admin.get_operation(TOPIC, NODE),
    "abortOperation": lambda admin: admin.abort_operation(TOPIC, NODE),
    "retryOperation": lambda admin: admin.retry_operation(TOPIC, NODE),
    "listDecisions": lambda admin: admin.list_decisions(TOPIC, before_id=1),
    "listAnnotations": lambda admin: admin.list_annotations(TOPIC, to_ms=1),
    "listScalingWindows": lambda admin: admin.list_scaling_windows(NAMESPACE),
    "setScalingWindow": lambda admin: admin.set_scaling_window(
        TOPIC, "w", cron="0 7 * * *", duration_seconds=1, min_segments=2
    ),
    "setNamespaceScalingWindow": lambda admin: admin.set_scaling_window(
        NamespaceName.parse(NAMESPACE), "w", cron="0 7 * * *", duration_seconds=1, min_segments=2
    ),
    "removeScalingWindow": lambda admin: admin.remove_scaling_window(TOPIC, "id"),
    "removeNamespaceScalingWindow": lambda admin: admin.remove_scaling_window(
        NamespaceName.parse(NAMESPACE), "id"
    ),
    "searchDecisions": lambda admin: admin.search_decisions(NAMESPACE, kind="BLOCKED", latest=True),
    "searchOperations": lambda admin: admin.search_operations(NAMESPACE, status="FAILED"),
    "simulatePolicy": lambda admin: admin.simulate_policy(TOPIC, {"maxSegments": 2}),
    "previewNamespacePolicy": lambda admin: admin.preview_namespace_policy(NAMESPACE, {"maxSegments": 2}),
    "previewDecision": lambda admin: admin.preview_decision(TOPIC, {"enabled": True}),
    "locate": lambda admin: admin.locate(TOPIC, "k", at_ms=1),
    "getLineage": lambda admin: admin.get_lineage(TOPIC),
    "listPrunedSegments": lambda admin: admin.list_pruned_segments(TOPIC),
    "getPolicy": lambda admin: admin.get_policy(TOPIC),
    "setPolicy": lambda admin: admin.set_policy(TOPIC, {"enabled": True}, expected_epoch=1),
    "removePolicy": lambda admin: admin.remove_policy(TOPIC, expected_epoch=1),
    "getEffectivePolicy": lambda admin: admin.get_effective_policy(TOPIC),
    "getAutoCreation": lambda admin: admin.get_auto_creation(NAMESPACE),
    "setAutoCreation": lambda admin: admin.set_auto_creation(NAMESPACE, False),
    "removeAutoCreation": lambda admin: admin.set_auto_creation(NAMESPACE, None),
    "getDeduplication": lambda admin: admin.get_deduplication(NAMESPACE),
    "setDeduplication": lambda admin: admin.set_deduplication(NAMESPACE, False),
    "removeDeduplication": lambda admin: admin.set_deduplication(NAMESPACE, None),
    "getRetention": lambda admin: admin.get_retention(TOPIC),
    "setRetention": lambda admin: admin.set_retention(TOPIC, 1),
    "removeRetention": lambda admin: admin.remove_retention(TOPIC),
    "getNamespaceRetention": lambda admin: admin.get_retention(SCOPE),
    "setNamespaceRetention": lambda admin: admin.set_retention(SCOPE, 1),
    "removeNamespaceRetention": lambda admin: admin.remove_retention(SCOPE),
    "getInstallation": lambda admin: admin.get_installation(),
    "listPeers": lambda admin: admin.list_peers(),
    "getPeer": lambda admin: admin.get_peer("west"),
    "setPeer": lambda admin: admin.set_peer("west", url="http://127.0.0.1:1", token="t"),
    "deletePeer": lambda admin: admin.delete_peer("west", force=True),
    "getReplication": lambda admin: admin.get_replication(NAMESPACE),
    "enableReplication": lambda admin: admin.enable_replication(TOPIC, "west"),
    "pauseReplication": lambda admin: admin.pause_replication(TOPIC, "west"),
    "resumeReplication": lambda admin: admin.resume_replication(TOPIC, "west"),
    "removeReplication": lambda admin: admin.remove_replication(TOPIC, "west"),
    "acknowledgeReplicationGaps": lambda admin: admin.acknowledge_replication_gaps(TOPIC, "west"),
    "enableNamespaceReplication": lambda admin: admin.enable_replication(NAMESPACE, "west"),
    "pauseNamespaceReplication": lambda admin: admin.pause_replication(NAMESPACE, "west"),
    "resumeNamespaceReplication": lambda admin: admin.resume_replication(NAMESPACE, "west"),
    "removeNamespaceReplication": lambda admin: admin.remove_replication(NAMESPACE, "west"),
    "acknowledgeNamespaceReplicationGaps": lambda admin: admin.acknowledge_replication_gaps(
        NAMESPACE, "west"
    ),
    "checkFailover": lambda admin: admin.check_failover(NAMESPACE),
    "forgetReplicationSource": lambda admin: admin.forget_replication_source(TOPIC, "ab12"),
    "forgetNamespaceReplicationSource": lambda admin: admin.forget_replication_source(NAMESPACE, "ab12"),
    "rebindReplicationSource": lambda admin: admin.rebind_replication_source(TOPIC, "ab12", "east"),
    "rebindNamespaceReplicationSource": lambda admin: admin.rebind_replication_source(
        NAMESPACE, "ab12", "east"
    ),
    "getTenantLimits": lambda admin: admin.get_limits("public"),
    "setTenantLimits": lambda admin: admin.set_limits("public", {"topics": 5_000}),
    "removeTenantLimits": lambda admin: admin.remove_limits("public"),
    "getConfigSchema": lambda admin: admin.get_config_schema(),
    "exportConfig": lambda admin: admin.export_config(NAMESPACE, grants=True, topics=["orders"]),
    "applyConfig": lambda admin: admin.plan_config({"namespace": NAMESPACE}, standby=True),
    "getNamespaceLimits": lambda admin: admin.get_limits(NAMESPACE),
    "setNamespaceLimits": lambda admin: admin.set_limits(NAMESPACE, {"topics": 5_000}),
    "removeNamespaceLimits": lambda admin: admin.remove_limits(NAMESPACE),
    "listEndedProblems": lambda admin: admin.list_ended_problems(topic=TOPIC, kind="lag", to_ms=1),
    "listChanges": lambda admin: admin.list_changes(namespace=NAMESPACE),
    "createSilences": lambda admin: admin.create_silences(TOPIC, kind="lag", seconds=60, note="Retired"),
    "listSilences": lambda admin: admin.list_silences(NAMESPACE),
    "endSilence": lambda admin: admin.end_silence(1),
    "getDiagnosis": lambda admin: admin.get_diagnosis(topic=TOPIC, kind="lag"),
    "listSettingDeclarations": lambda admin: admin.list_setting_declarations(),
    "getSettings": lambda admin: admin.get_settings(TOPIC),
    "getNamespaceSettings": lambda admin: admin.get_settings(NamespaceName.parse(NAMESPACE)),
    "applyChanges": lambda admin: admin.preview_changes([]),
    "listTopicChanges": lambda admin: admin.list_topic_changes(TOPIC),
    "getThresholds": lambda admin: admin.get_thresholds(TOPIC),
    "acknowledgeLoss": lambda admin: admin.acknowledge_loss(TOPIC),
    "getNamespaceThresholds": lambda admin: admin.get_thresholds(NamespaceName.parse(NAMESPACE)),
    "getQuota": lambda admin: admin.get_quota(TOPIC),
    "setQuota": lambda admin: admin.set_quota(TOPIC, storage_bytes=2**30),
    "removeQuota": lambda admin: admin.remove_quota(TOPIC),
    "getNamespaceQuota": lambda admin: admin.get_namespace_quota(NAMESPACE),
    "setNamespaceQuota": lambda admin: admin.set_quota(SCOPE, storage_bytes=2**30),
    "removeNamespaceQuota": lambda admin: admin.remove_quota(SCOPE),
    "getStoragePolicy": lambda admin: admin.get_storage_policy(TOPIC),
    "getNamespaceStoragePolicy": lambda admin: admin.get_storage_policy(SCOPE),
    "getSessionGrace": lambda admin: admin.get_session_grace(TOPIC),
    "setSessionGrace": lambda admin: admin.set_session_grace(TOPIC, 1),
    "removeSessionGrace": lambda admin: admin.remove_session_grace(TOPIC),
    "getNamespaceSessionGrace": lambda admin: admin.get_session_grace(SCOPE),
    "setNamespaceSessionGrace": lambda admin: admin.set_session_grace(SCOPE, 1),
    "removeNamespaceSessionGrace": lambda admin: admin.remove_session_grace(SCOPE),
    "getLoadMap": lambda admin: admin.get_load_map(TOPIC),
    "explainSegment": lambda admin: admin.explain_segment(TOPIC, 0),
    "getSplitPoints": lambda admin: admin.get_split_points(TOPIC, 0),
    "getBacklogs": lambda admin: admin.get_backlogs(TOPIC),
    "getLoads": lambda admin: admin.get_loads(TOPIC),
    "getLoadHistory": lambda admin: admin.get_load_history(TOPIC, from_ms=0, to_ms=1),
    "verifyCheckpoint": lambda admin: admin.verify_checkpoint(TOPIC, Checkpoint(1, {0: 1}, timeline=1)),
    "getLatestSchema": lambda admin: admin.get_schema(TOPIC),
    "getSchemaVersion": lambda admin: admin.get_schema(TOPIC, 0),
    "listSchemas": lambda admin: admin.list_schemas(TOPIC),
    "registerSchema": lambda admin: admin.register_schema(TOPIC, "STRING"),
    "getSchemaStrategy": lambda admin: admin.get_schema_strategy(TOPIC),
    "setSchemaStrategy": lambda admin: admin.set_schema_strategy(TOPIC, "BACKWARD"),
    "getNamespaceSchemaStrategy": lambda admin: admin.get_schema_strategy(SCOPE),
    "setNamespaceSchemaStrategy": lambda admin: admin.set_schema_strategy(SCOPE, "BACKWARD"),
    "getSchemaHistory": lambda admin: admin.get_schema_history(TOPIC),
    "importSchemaHistory": lambda admin: admin.import_schema_history(
        TOPIC,
        {
            "versions": [
                {
                    "version": 0,
                    "type": "STRING",
                    "timestamp": 0,
                    "data": "",
                    "properties": {},
                    "deleted": False,
                }
            ]
        },
    ),
    "resendMessage": lambda admin: admin.resend_message(TOPIC, 0, 0),
    "pruneSchemas": lambda admin: admin.prune_schemas(TOPIC),
    "deleteSchemas": lambda admin: admin.delete_schemas(TOPIC),
    "listProducers": lambda admin: admin.list_producers(TOPIC),
    "deleteProducer": lambda admin: admin.delete_producer(TOPIC, "p"),
    "getPositions": lambda admin: admin.get_positions(TOPIC),
    "readBatches": lambda admin: admin.read_batches(TOPIC, 0, offset=0),
    "getSegmentStats": lambda admin: admin.get_segment_stats(TOPIC, 0),
    "getStatsSummary": lambda admin: admin.get_stats_summary(TOPIC),
    "getStatsHistory": lambda admin: admin.get_stats_history(TOPIC),
    "getClusterStats": lambda admin: admin.get_cluster_stats(NAMESPACE),
    "getClusterStatsHistory": lambda admin: admin.get_cluster_stats_history(NAMESPACE),
    "listGrantUses": lambda admin: admin.list_grant_uses(NAMESPACE, "app"),
    "listWriters": lambda admin: admin.list_writers(TOPIC),
    "listApplications": lambda admin: admin.list_applications(NAMESPACE),
    "searchSubscriptions": lambda admin: admin.search_subscriptions(NAMESPACE),
    "getStats": lambda admin: admin.get_stats(TOPIC),
    "listSubscriptions": lambda admin: admin.list_subscriptions(TOPIC),
    "getSubscription": lambda admin: admin.get_subscription(TOPIC, SUBSCRIPTION),
    "createSubscription": lambda admin: admin.create_subscription(TOPIC, SUBSCRIPTION, kind="QUEUE"),
    "setSubscriptionExclusive": lambda admin: admin.set_subscription_exclusive(
        TOPIC, SUBSCRIPTION, exclusive=True
    ),
    "pauseWrites": lambda admin: admin.pause_writes(TOPIC, roles=["app"], until_ms=1, reason="repair"),
    "resumeWrites": lambda admin: admin.resume_writes(TOPIC, roles=["app"]),
    "listWritePauses": lambda admin: admin.list_write_pauses(TOPIC),
    "pauseSubscription": lambda admin: admin.pause_subscription(TOPIC, SUBSCRIPTION, until_ms=1),
    "resumeSubscription": lambda admin: admin.resume_subscription(TOPIC, SUBSCRIPTION),
    "listBlockedKeys": lambda admin: admin.list_blocked_keys(TOPIC, SUBSCRIPTION),
    "retryBlockedKeys": lambda admin: admin.retry_blocked_keys(TOPIC, SUBSCRIPTION),
    "listQueueJobs": lambda admin: admin.list_queue_jobs(TOPIC, SUBSCRIPTION, "retrying", content=True),
    "runQueueJobs": lambda admin: admin.run_queue_jobs(TOPIC, SUBSCRIPTION, state="scheduled"),
    "cancelQueueJobs": lambda admin: admin.cancel_queue_jobs(TOPIC, SUBSCRIPTION, fields={"id": "7"}),
    "deadLetterQueueJobs": lambda admin: admin.dead_letter_queue_jobs(TOPIC, SUBSCRIPTION, all=True),
    "deadLetterBlockedKey": lambda admin: admin.dead_letter_blocked_key(
        TOPIC, SUBSCRIPTION, {"segmentId": 0, "offset": 0}
    ),
    "releaseBlockedKey": lambda admin: admin.release_blocked_key(TOPIC, SUBSCRIPTION, "0"),
    "setSubscriptionRoles": lambda admin: admin.set_subscription_roles(TOPIC, SUBSCRIPTION, ["r"]),
    "deleteSubscription": lambda admin: admin.delete_subscription(TOPIC, SUBSCRIPTION),
    "disconnectConsumer": lambda admin: admin.disconnect_consumer(TOPIC, "s", "c", registered_at_ms=1),
    "getAssignments": lambda admin: admin.get_assignments(TOPIC, SUBSCRIPTION),
    "seek": lambda admin: admin.seek(TOPIC, SUBSCRIPTION, 1),
    "undoSeek": lambda admin: admin.undo_seek(TOPIC, SUBSCRIPTION),
    "clearBacklog": lambda admin: admin.clear_backlog(TOPIC, SUBSCRIPTION),
    "skip": lambda admin: admin.skip(TOPIC, SUBSCRIPTION, 1),
    "listLostBatches": lambda admin: admin.list_lost_batches(TOPIC),
    "skipLostBatches": lambda admin: admin.skip_lost_batches(TOPIC),
    "skipCorruptBatch": lambda admin: admin.skip_corrupt_batch(TOPIC, 0, 1),
    "publishMessages": lambda admin: admin.publish_messages(TOPIC, [{"value": "a"}]),
    "inspectMessages": lambda admin: admin.inspect_messages(
        TOPIC,
        message_id="a",
        key="k",
        since_ms=1,
        until_ms=2,
        text="t",
        fields={"a": "b"},
        properties=["c!=d"],
        cursor="c",
        preview_fields=["key"],
    ),
    "browseMessages": lambda admin: admin.browse_messages(
        TOPIC,
        segment_id=0,
        key="k",
        since_ms=1,
        until_ms=2,
        cursor="c",
        text="t",
        fields={"a": "b"},
        properties={"c": "d"},
        reason="r",
    ),
    "createDeadLetterTopic": lambda admin: admin.create_dead_letter_topic(TOPIC, SUBSCRIPTION),
    "redrive": lambda admin: admin.redrive(TOPIC, SUBSCRIPTION),
    "redriveSelected": lambda admin: admin.redrive_selected(
        TOPIC, SUBSCRIPTION, [{"segmentId": 0, "offset": 1}], dead_letter_topic="d"
    ),
    "redriveByReason": lambda admin: admin.redrive_by_reason(TOPIC, SUBSCRIPTION, "r", preview=True),
    "countFailureReasons": lambda admin: admin.count_failure_reasons(TOPIC, cursor="c"),
    "traceKey": lambda admin: admin.trace_key(
        TOPIC, "k", subscription="s", dead_letter_topic="d", cursor="c"
    ),
    "getHotKeys": lambda admin: admin.get_hot_keys(TOPIC, 0),
    "peek": lambda admin: admin.peek(TOPIC, SUBSCRIPTION),
    "listTenants": lambda admin: admin.list_tenants(),
    "getTenant": lambda admin: admin.get_tenant("t"),
    "createTenant": lambda admin: admin.create_tenant("t", admin_roles=["a"]),
    "updateTenant": lambda admin: admin.update_tenant("t", admin_roles=["a"]),
    "deleteTenant": lambda admin: admin.delete_tenant("t"),
    "listNamespaces": lambda admin: admin.list_namespaces("t"),
    "getNamespace": lambda admin: admin.get_namespace(NAMESPACE),
    "createNamespace": lambda admin: admin.create_namespace(NAMESPACE),
    "deleteNamespace": lambda admin: admin.delete_namespace(NAMESPACE, force=True),
    "getEffectiveNamespacePolicy": lambda admin: admin.get_effective_policy(SCOPE),
    "getNamespacePolicy": lambda admin: admin.get_policy(SCOPE),
    "setNamespacePolicy": lambda admin: admin.set_policy(SCOPE, {"enabled": True}),
    "removeNamespacePolicy": lambda admin: admin.remove_policy(SCOPE),
    "getTenantPermissions": lambda admin: admin.get_tenant_permissions("t"),
    "getInstallationPermissions": lambda admin: admin.get_installation_permissions(),
    "grantOnInstallation": lambda admin: admin.grant_on_installation("r", ["metrics"]),
    "revokeOnInstallation": lambda admin: admin.revoke_on_installation("r"),
    "grantOnTenant": lambda admin: admin.grant_on_tenant("t", "r", ["lookup"]),
    "revokeOnTenant": lambda admin: admin.revoke_on_tenant("t", "r"),
    "getNamespacePermissions": lambda admin: admin.get_namespace_permissions(NAMESPACE),
    "grantOnNamespace": lambda admin: admin.grant_on_namespace(NAMESPACE, "r", ["lookup"]),
    "revokeOnNamespace": lambda admin: admin.revoke_on_namespace(NAMESPACE, "r"),
    "getTopicPermissions": lambda admin: admin.get_topic_permissions(TOPIC),
    "grantOnTopic": lambda admin: admin.grant_on_topic(TOPIC, "r", ["lookup"]),
    "revokeOnTopic": lambda admin: admin.revoke_on_topic(TOPIC, "r"),
    "listTemporaryGrants": lambda admin: admin.list_temporary_grants(),
    "searchGrants": lambda admin: admin.search_grants("r"),
    "changePassword": lambda admin: admin.change_password("old", "new"),
    "listRoleMappings": lambda admin: admin.list_role_mappings("ops"),
    "setRoleMapping": lambda admin: admin.set_role_mapping("group", "/ops", "admin"),
    "previewMappingChange": lambda admin: admin.preview_mapping_change("group", "staff"),
    "removeRoleMapping": lambda admin: admin.remove_role_mapping("group", "/ops"),
    "listUsers": lambda admin: admin.list_users("u"),
    "createUser": lambda admin: admin.create_user("u", "password"),
    "updateUser": lambda admin: admin.update_user("u", active=False),
    "createWebhook": lambda admin: admin.create_webhook("w", "http://receiver"),
    "updateWebhook": lambda admin: admin.update_webhook("w", kinds=["lag"]),
    "deleteWebhook": lambda admin: admin.delete_webhook("w"),
    "listWebhooks": lambda admin: admin.list_webhooks(),
    "rotateWebhookSecret": lambda admin: admin.rotate_webhook_secret("w"),
    "muteWebhook": lambda admin: admin.mute_webhook("w", 60),
    "sendTestNotification": lambda admin: admin.send_test_notification("w"),
    "listWebhookDeliveries": lambda admin: admin.list_webhook_deliveries("w"),
    "deleteTenantWebhook": lambda admin: admin.delete_webhook("acme/w"),
    "muteNamespaceWebhook": lambda admin: admin.mute_webhook("acme/shop/w", 60),
    "listWebhookOrigins": lambda admin: admin.list_webhook_origins(),
    "allowWebhookOrigin": lambda admin: admin.allow_webhook_origin("https://receiver"),
    "removeWebhookOrigin": lambda admin: admin.remove_webhook_origin("https://receiver"),
    "attachCluster": lambda admin: admin.attach_cluster("c", "http://pulsar:8080"),
    "updateAttachedCluster": lambda admin: admin.update_attached_cluster("c", mode="advise"),
    "detachCluster": lambda admin: admin.detach_cluster("c", force=True),
    "listAttachedClusters": lambda admin: admin.list_attached_clusters(),
    "getAttachedCluster": lambda admin: admin.get_attached_cluster("c"),
    "getAttachment": lambda admin: admin.get_attachment("t"),
    "setAttachmentMode": lambda admin: admin.set_attachment_mode("t", None),
    "searchClassicTopics": lambda admin: admin.search_classic_topics(search="t", sort="backlog"),
    "getClassicTopic": lambda admin: admin.get_classic_topic("t"),
    "previewUserChange": lambda admin: admin.preview_user_change("u", "demote"),
    "deleteUser": lambda admin: admin.delete_user("u"),
    "listTokens": lambda admin: admin.list_tokens(),
    "mintToken": lambda admin: admin.mint_token("r"),
    "previewTokenRevocation": lambda admin: admin.preview_token_revocation(NODE),
    "revokeToken": lambda admin: admin.revoke_token(NODE),
    "listAuditEvents": lambda admin: admin.list_audit_events(actor="a"),
    "listNodes": lambda admin: admin.list_nodes(),
    "listMoves": lambda admin: admin.list_moves(),
    "listLedTopics": lambda admin: admin.list_led_topics(NODE),
    "getHealth": lambda admin: admin.get_health(),
    "reportRestart": lambda admin: admin.report_restart("valkey", "valkey"),
    "listSchedules": lambda admin: admin.list_schedules(),
    "pauseSchedule": lambda admin: admin.pause_schedule("autoscale-tick"),
    "resumeSchedule": lambda admin: admin.resume_schedule("autoscale-tick"),
    "moveTopic": lambda admin: admin.move_topic(TOPIC, NODE),
    "runSchedule": lambda admin: admin.run_schedule("autoscale-tick"),
    "listJobs": lambda admin: admin.list_jobs(kind="compact"),
    "startJob": lambda admin: admin.start_job("compact", {"before": TODAY}),
    "getJob": lambda admin: admin.get_job(NODE),
    "cancelJob": lambda admin: admin.cancel_job(NODE),
    "getJobFile": lambda admin: admin.get_job_file(NODE, "results.csv"),
    "getCapacityReport": lambda admin: admin.get_capacity_report(TOPIC),
    "listOutlooks": lambda admin: admin.list_outlooks("public"),
    "exportOutlooks": lambda admin: admin.export_outlooks(),
    "listUsage": lambda admin: admin.list_usage("public/default", activity="unused"),
    "exportUsage": lambda admin: admin.export_usage(group_by="tenant"),
    "getPeriodReport": lambda admin: admin.get_period_report("this-month", "public", property_key="owner"),
    "exportPeriodReport": lambda admin: admin.export_period_report(group_by="tenant"),
    "listConsumerHours": lambda admin: admin.list_consumer_hours("public"),
    "exportConsumerHours": lambda admin: admin.export_consumer_hours(),
    "listDailyReports": lambda admin: admin.list_daily_reports(topic=TOPIC),
    "getDailyReport": lambda admin: admin.get_daily_report(TODAY),
    "listTopicReports": lambda admin: admin.list_topic_reports(TODAY, sort="peakLoad"),
    "beginTransaction": lambda admin: admin.begin_transaction(label="job", epoch=1),
    "listTransactions": lambda admin: admin.list_transactions(state="ABORTED"),
    "getTransaction": lambda admin: admin.get_transaction(NODE),
    "commitTransaction": lambda admin: admin.commit_transaction(NODE),
    "abortTransaction": lambda admin: admin.abort_transaction(NODE),
    "getMetrics": lambda admin: admin.get_metrics(),
    "reportLoads": lambda admin: admin.report_loads({}),
    "claimReporterLease": lambda admin: admin.claim_reporter_lease("a"),
    "releaseReporterLease": lambda admin: admin.release_reporter_lease("a"),
    "reportLoadProgress": lambda admin: admin.report_load_progress({}),
    "getSubscriptionReplication": lambda admin: admin.get_subscription_replication(TOPIC, SUBSCRIPTION),
    "enableSubscriptionReplication": lambda admin: admin.enable_subscription_replication(TOPIC, SUBSCRIPTION),
    "disableSubscriptionReplication": lambda admin: admin.disable_subscription_replication(
        TOPIC, SUBSCRIPTION
    ),
    "exportCheckpoint": lambda admin: admin.export_checkpoint(TOPIC, Checkpoint(1, {0: 1})),
    "importCheckpoint": lambda admin: admin.import_checkpoint(TOPIC, '{"timelines": {}, "streams": {}}'),
    "alignCheckpoint": lambda admin: admin.align_checkpoint(TOPIC, Checkpoint(1, {0: 1})),
    "getCheckpointAt": lambda admin: admin.get_checkpoint_at(TOPIC, 1),
    "findOldestUnread": lambda admin: admin.find_oldest_unread(TOPIC, Checkpoint(1, {0: 1})),
    "holdCheckpoint": lambda admin: admin.hold_checkpoint(TOPIC, "s", Checkpoint(1, {0: 1})),
    "reportLoadHistory": lambda admin: admin.report_load_history([]),
    "ensureSegment": lambda admin: admin.ensure_segment(SEGMENT, subscriptions=["s"]),
    "deleteSegment": lambda admin: admin.delete_segment(SEGMENT, force=True),
    "terminateSegment": lambda admin: admin.terminate_segment(SEGMENT),
    "ensureSegmentCursor": lambda admin: admin.ensure_segment_cursor(SEGMENT, SUBSCRIPTION),
    "deleteSegmentCursor": lambda admin: admin.delete_segment_cursor(SEGMENT, SUBSCRIPTION),
    "getSegmentBacklog": lambda admin: admin.get_segment_backlog(SEGMENT, SUBSCRIPTION),
    "seekSegment": lambda admin: admin.seek_segment(SEGMENT, SUBSCRIPTION, 1),
    "clearSegmentBacklog": lambda admin: admin.clear_segment_backlog(SEGMENT, SUBSCRIPTION),
}
JOB_PROGRESS = (
    b'{"changed": 0, "running": 0, "skipped": 0, "undecoded": 0, "scanned": 0, '
    b'"cursor": null, "startCursor": ""}'
)
SPECIAL_BODIES = {
    **dict.fromkeys(["run", "cancel", "deadLetter"], JOB_PROGRESS),
    "batches": b"",
    "backlog": b"0",
    "changes": b'{"changes": []}',
    "moves": b'{"moves": []}',
    "settings": b'{"settings": []}',
    "importCheckpoint": b'{"checkpoint": {"incarnation": 1, "positions": {}}, "complete": true}',
    "alignCheckpoint": b'{"incarnation": 1, "positions": {}}',
    "checkpointAt": b'{"incarnation": 1, "positions": {}}',
}
OPERATIONS: dict[str, tuple[str, str, dict[str, Any]]] = {
    operation["operationId"]: (method.upper(), path, operation)
    for path, methods in openapi_schema()["paths"].items()
    for method, operation in methods.items()
}


class _Recorder(BaseHTTPRequestHandler):
    """Records requests and returns a response that any `Admin` method can parse."""

    requests: list[tuple[str, str]]

    def _respond(self) -> None:
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.requests.append((self.command, self.path))
        body = SPECIAL_BODIES.get(self.path.partition("?")[0].rpartition("/")[2], BODY)
        self.send_response(200)
        self.send_header("Content-Type", find_media_type(self.command, self.path))
        self.send_header("Content-Length", str(len(body)))
        for name in ("Start-Offset", "Next-Offset", "Stable-Offset", "End-Offset", "Terminated"):
            self.send_header(f"X-Scalable-{name}", "0")
        self.end_headers()
        self.wfile.write(body)

    do_GET = do_PUT = do_POST = do_DELETE = _respond  # noqa: N815 - names of the standard library

    def log_message(self, *arguments: Any) -> None:
        """Suppress request logging."""


@pytest.fixture
def server() -> Iterator[tuple[str, list[tuple[str, str]]]]:
    """A stub server's URL and the list of requests that it has received."""
    requests: list[tuple[str, str]] = []
    handler = type("Recorder", (_Recorder,), {"requests": requests})
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as served:
        thread = threading.Thread(target=served.serve_forever, daemon=True)
        thread.start()
        yield f"http://127.0.0.1:{served.server_port}", requests
        served.shutdown()
        thread.join()


def match_operation(method: str, address: str) -> str:
    """Return the id of the operation that matches a request, and validate its query parameters."""
    path, _, query = address.partition("?")
    for name, (expected_method, template, operation) in OPERATIONS.items():
        pattern = re.sub(r"\{\w+\}", "[^/]+", template)
        if expected_method == method and re.fullmatch(pattern, path):
            known = {each["name"] for each in operation.get("parameters", []) if each["in"] == "query"}
            used = {pair.partition("=")[0] for pair in query.split("&") if pair}
            assert used <= known, (name, used - known)
            return name
    raise AssertionError(f"{method} {path} matches no operation")


def find_media_type(method: str, address: str) -> str:
    """Return the type of a successful response. `Admin` takes any other for a gateway's page."""
    _, _, operation = OPERATIONS[match_operation(method, address)]
    content = operation["responses"].get("200", {}).get("content", ["application/json"])
    return str(next(iter(content)))


def test_every_stable_operation_has_a_method() -> None:
    stable = {name for names in STABLE["operations"].values() for name in names}

    assert stable <= CALLS.keys()


def test_methods_call_expected_operations(server: tuple[str, list[tuple[str, str]]]) -> None:
    url, requests = server
    with Admin(url, "token") as admin:
        for name, call in CALLS.items():
            call(admin)
            assert match_operation(*requests[-1]) == name
    assert len(requests) == len(CALLS)


def test_async_methods_call_expected_operations(server: tuple[str, list[tuple[str, str]]]) -> None:
    url, requests = server

    async def scenario() -> None:
        async with AsyncAdmin(url, "token") as admin:
            for name, call in CALLS.items():
                await call(admin)
                assert match_operation(*requests[-1]) == name

    asyncio.run(scenario())


def test_preview_methods_set_preview_parameter(server: tuple[str, list[tuple[str, str]]]) -> None:
    url, requests = server
    with Admin(url, "token") as admin:
        admin.preview_split(TOPIC, 0, boundaries=[1], expected_epoch=2)
        admin.preview_merge(TOPIC, [0, 1])
        admin.preview_rebucket(TOPIC, 0, 2)
    assert all("preview=true" in address for _, address in requests)
    assert [match_operation(*each) for each in requests] == ["split", "merge", "rebucket"]


@pytest.mark.parametrize("step", [".", ".."])
def test_dot_segments_in_names_are_rejected(step: str) -> None:
    """httpx would normalize the path and request a different resource."""
    with Admin("http://127.0.0.1:9", "token") as admin:
        requests: list[Callable[[], Any]] = [
            lambda: admin.revoke_token(step),
            lambda: admin.list_led_topics(step),
            lambda: admin.get_tenant(step),
            lambda: admin.delete_namespace(f"public/{step}"),
            lambda: admin.revoke_on_namespace(NAMESPACE, step),
            lambda: admin.get_subscription(TOPIC, step),
            lambda: admin.get_operation(TOPIC, step),
        ]
        for request in requests:
            with pytest.raises(InvalidName):
                request()
