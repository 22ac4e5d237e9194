# Alerting rules for Scalable Topics. See docs/reference/metrics.md for how to respond.
# Every node exports the same cluster-wide metrics, so the rules aggregate them with max.
groups:
  - name: scalable-topics
    rules:
      - alert: ScalableOutage
        expr: absent(scalable_node_ready == 1)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No node is ready, or Prometheus cannot scrape any"
      - alert: ScalableNodeDown
        expr: up{job="scalable-topics"} == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Node {{ $labels.instance }} does not answer"
      # This also finds a dead node that service discovery has dropped.
      - alert: ScalableComponentUnhealthy
        expr: max by (kind) (scalable_unhealthy_components{kind=~"node|worker|beat|valkey"}) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "A {{ $labels.kind }} process is down or stalled"
      - alert: ScalableTaskUnhealthy
        expr: max(scalable_unhealthy_components{kind="task"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "A periodic task is paused or keeps failing"
      - alert: ScalableCommitsNotDurable
        expr: max(scalable_unhealthy_components{kind="postgres"}) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "PostgreSQL is read-only, waits for a standby, or has synchronous_commit off"
      - alert: ScalableNodeSaturated
        expr: scalable_node_saturated == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} is short of CPU"
      # The server applies each topic's thresholds. It names 200 problems, among them the newest of each kind.
      - alert: ScalableSubscriptionLagging
        expr: max by (resource, subject) (scalable_problem_start_timestamp_seconds{kind="lag"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'A subscription is lagging: {{ $labels.subject }} of {{ $labels.resource }}'
      - alert: ScalableDeadLetters
        expr: max by (resource, subject) (scalable_problem_start_timestamp_seconds{kind="dead_letters"})
        labels: {severity: warning}
        annotations:
          summary: 'A subscription has dead letters: {{ $labels.subject }} of {{ $labels.resource }}'
      - alert: ScalableTopicIdle
        expr: max by (resource) (scalable_problem_start_timestamp_seconds{kind="idle"})
        labels: {severity: warning}
        annotations:
          summary: 'A topic receives no messages: {{ $labels.resource }}'
      - alert: ScalableMessagesLost
        expr: max by (resource) (scalable_problem_start_timestamp_seconds{kind="loss"})
        labels: {severity: critical}
        annotations:
          summary: 'A failover, a restore or Pulsar has lost messages{{ with $labels.resource }} of {{ . }}{{ end }}'
      # The alert has the problem's severity, which is critical if the cluster is unreachable.
      - alert: ScalableAttachedClusterUnhealthy
        expr: max by (severity, subject) (scalable_problem_start_timestamp_seconds{kind="service",subject=~"pulsar/.+"})
        for: 2m
        annotations:
          summary: 'Topics of an attached Pulsar cluster are not being checked: {{ $labels.subject }}'
      - alert: ScalableCredentialExpiring
        expr: max by (subject) (scalable_problem_start_timestamp_seconds{kind="credential",severity="warning"})
        labels: {severity: warning}
        annotations:
          summary: 'A certificate or token must be replaced: {{ $labels.subject }}'
      - alert: ScalableCredentialExpired
        expr: max by (subject) (scalable_problem_start_timestamp_seconds{kind="credential",severity="critical"})
        labels: {severity: critical}
        annotations:
          summary: 'A certificate or token in use has expired: {{ $labels.subject }}'
      # Every kind without a rule of its own. The alert has the problem's severity.
      - alert: ScalableProblem
        expr: |
          max by (kind, severity, resource, subject) (
            scalable_problem_start_timestamp_seconds{kind!~"service|lag|dead_letters|loss|credential",subject!~"outlook/.+"}
          )
        for: 5m
        annotations:
          summary: '{{ $labels.resource }} has a problem of the kind {{ $labels.kind }}{{ with $labels.subject }}: {{ . }}{{ end }}'
      - alert: ScalableProblemsOmitted
        expr: max by (kind, severity) (scalable_problems_omitted) > 0
        annotations:
          summary: "{{ $value }} older or silenced problems of the kind {{ $labels.kind }} have no alert of their own"
      - alert: ScalableDiagnosisStale
        expr: max(scalable_diagnosis_stale) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Topics are not being checked, so lag and dead letters raise no alert"
      - alert: ScalableWebhookFailing
        expr: max by (webhook) (scalable_webhook_failing) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The webhook {{ $labels.webhook }} does not accept notifications"
      - alert: ScalableNodeNotReady
        expr: scalable_node_ready == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Node {{ $labels.instance }} is not ready"
      - alert: ScalablePubSubDisconnected
        expr: scalable_pubsub_connected == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} is disconnected from Redis pub/sub and is polling for changes"
      - alert: ScalableLoadPipelineBehind
        expr: max(scalable_load_watermark_age_seconds) > 180 and max(scalable_load_pipeline_seen) == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The load pipeline is {{ $value | humanizeDuration }} behind. Load-based scaling is paused."
      - alert: ScalableEvaluationsOverdue
        expr: max(scalable_autoscale_overdue_seconds) > 60 unless max(scalable_unhealthy_components{kind="autoscaler"}) == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Autoscale evaluations are overdue. Check that a Celery worker and beat are running."
      - alert: ScalableAutoscalerBehind
        expr: max(scalable_autoscale_overdue_seconds) > 60 and max(scalable_unhealthy_components{kind="autoscaler"}) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The autoscaler is {{ $value | humanizeDuration }} behind. Scaling windows and merges are late."
      - alert: ScalableEvaluationsFail
        expr: max(scalable_autoscale_topics_failing) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} topics cannot be evaluated. Check the worker logs."
      - alert: ScalableTransactionOverdue
        expr: max(scalable_transaction_overdue_seconds) > 30
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "A transaction is still open after its timeout and may block consumers"
      - alert: ScalableTransactionLongRunning
        expr: max(scalable_transaction_oldest_open_seconds) > 300
        labels: {severity: warning}
        annotations:
          summary: "A transaction has been open for over 5 minutes"
      - alert: ScalableOperationStuck
        expr: max(scalable_operation_oldest_unfinished_seconds) > 300
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "An operation has been running for {{ $value | humanizeDuration }} and blocks autoscaling of its topic"
      - alert: ScalableOperationsFail
        expr: max by (kind) (increase(scalable_operations_total{outcome="FAILED"}[15m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "Operations of kind {{ $labels.kind }} are failing"
      - alert: ScalableTopicFlaps
        expr: max by (topic) (increase(scalable_topic_flaps_total[1h])) > 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.topic }} splits and merges repeatedly. Widen the gap between its thresholds."
      - alert: ScalableFlaps
        expr: max(increase(scalable_autoscale_flaps_total[1h])) > 20
        labels: {severity: warning}
        annotations:
          summary: "Many splits and merges are being reversed"
      - alert: ScalableTopicCapped
        expr: max by (topic) (scalable_topic_split_capped) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.topic }} needs a split but has reached maxSegments"
      - alert: ScalableTopicDeep
        expr: max by (topic) (scalable_topic_merge_capped) == 1
        for: 1h
        labels: {severity: info}
        annotations:
          summary: "{{ $labels.topic }} cannot merge because it has reached maxDagDepth"
      - alert: ScalableConsumerStalled
        expr: increase(scalable_consumer_stalls_total[15m]) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} removed a consumer that stopped processing messages"
      - alert: ScalableProcessRestarted
        expr: time() - max by (kind, name) (scalable_process_last_restart_timestamp_seconds) < 900
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.kind }} process {{ $labels.name }} failed and was restarted"
      - alert: ScalablePulsarStorageDown
        expr: max(scalable_unhealthy_components{kind="pulsar"}) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "A node cannot use the message storage in Pulsar"
      - alert: ScalablePulsarBatchLost
        expr: sum(increase(scalable_pulsar_errors_total{kind="lost"}[15m])) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "A stored batch is missing or corrupt in Pulsar"
      - alert: ScalableDiskFull
        expr: max(scalable_unhealthy_components{kind="disk"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The database's disk is full and producers are rejected"
      - alert: ScalableDiskFilling
        expr: max(scalable_disk_available_bytes) < max(scalable_storage_bytes) / 4
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Messages use over 80% of the disk space available to them"
      - alert: ScalableQuotaNearlyReached
        expr: max by (resource, quota) (scalable_quota_usage_ratio{action="reject"}) > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.resource }} uses over 80% of its {{ $labels.quota }} quota"
      - alert: ScalableCapacityRunningOut
        expr: max by (resource, subject) (scalable_problem_start_timestamp_seconds{subject=~"outlook/.+"})
        labels: {severity: warning}
        annotations:
          summary: 'A resource runs out within two weeks: {{ $labels.subject }}{{ with $labels.resource }} of {{ . }}{{ end }}'
      - alert: ScalableLimitNearlyReached
        expr: max by (resource, limit) (scalable_limit_usage_ratio) > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.resource }} uses over 80% of its {{ $labels.limit }} limit"
      - alert: ScalableProducersRejected
        expr: sum by (quota) (rate(scalable_rejected_appends_total[5m])) > 0
        labels: {severity: critical}
        annotations:
          summary: "Producers are rejected by a {{ $labels.quota }} limit"
      - alert: ScalableBacklogGrowing
        expr: max by (topic) (scalable_topic_backlog_bytes > 2^30 and deriv(scalable_topic_backlog_bytes[30m]) > 0)
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "A backlog of {{ $labels.topic }} is over 1 GiB and growing"
      - alert: ScalableMessagesDropped
        expr: max(increase(scalable_dropped_messages_total[15m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "Unacknowledged messages were deleted to make space"
      - alert: ScalableMessagesExpired
        expr: max(increase(scalable_expired_messages_total[15m])) > 0
        labels: {severity: info}
        annotations:
          summary: "Messages reached their TTL before they were acknowledged"
      - alert: ScalableSubscriptionsExpired
        expr: max(increase(scalable_expired_subscriptions_total[15m])) > 0
        labels: {severity: info}
        annotations:
          summary: "Unused subscriptions were deleted"
  - name: scalable-topics-replication
    rules:
      - alert: ScalableReplicationDown
        expr: max by (peer, state) (scalable_replication_links{state=~"unreachable|stopped|waiting"}) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Replication to {{ $labels.peer }} is {{ $labels.state }}"
      - alert: ScalableReplicationLagging
        expr: max by (peer) (scalable_replication_lag_seconds) > 300
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.peer }} is more than five minutes behind"
      - alert: ScalableReplicationSourceLagging
        expr: max by (source) (scalable_replication_source_lag_seconds) > 300
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A failover from {{ $labels.source }} could lack more than five minutes of messages"
      - alert: ScalableReplicationBacklogFilling
        expr: max by (peer) (scalable_replication_quota_ratio) > 0.8
        labels: {severity: critical}
        annotations:
          summary: "A backlog for {{ $labels.peer }} is close to its quota"
      - alert: ScalableReplicationGap
        expr: max by (peer) (scalable_replication_links_with_gaps) > 0
        labels: {severity: critical}
        annotations:
          summary: "Replication to {{ $labels.peer }} has a gap"
      - alert: ScalableSubscriptionConflict
        expr: max by (topic, subscription) (scalable_replicated_subscription_conflict) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.subscription }} of {{ $labels.topic }} shares no progress with a peer"
