# Alerting rules for Scalable Topics. See docs/reference/metrics.md for how to respond.
# Every node exports the same cluster-wide metrics, so the rules aggregate them with max.
groups:
  - name: scalable-topics
    rules:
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
        expr: max(scalable_load_pipeline_seen) == 1 and max(scalable_load_watermark_age_seconds) > 180
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The load pipeline is {{ $value | humanizeDuration }} behind. Load-based scaling is paused."
      - alert: ScalableEvaluationsOverdue
        expr: max(scalable_autoscale_overdue_seconds) > 60
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Autoscale evaluations are overdue. Check that a Celery worker and beat are running."
      - alert: ScalableEvaluationsFail
        expr: max(scalable_autoscale_topics_failing) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} topics cannot be evaluated. Check the worker logs."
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
      - alert: ScalableConsumersIdle
        expr: |
          max by (topic, subscription) (scalable_subscription_consumers{type="STREAM"})
            > max by (topic, subscription) (scalable_subscription_assignable_segments{type="STREAM"})
        for: 15m
        labels: {severity: info}
        annotations:
          summary: "{{ $labels.subscription }} of {{ $labels.topic }} has more consumers than segments to read"
