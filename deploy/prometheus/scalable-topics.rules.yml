# Alerts of Scalable Topics; docs/reference/metrics.md tells what each means and what to do.
# Every node tells the figures of the installation alike: max goes over nodes.
groups:
  - name: scalable-topics
    rules:
      - alert: ScalableNodeNotReady
        expr: scalable_node_ready == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Node {{ $labels.instance }} cannot work"
      - alert: ScalableNoticesLost
        expr: scalable_pubsub_connected == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} hears no notices of others and looks for changes every few seconds"
      - alert: ScalableLoadPipelineBehind
        expr: max(scalable_load_pipeline_seen) == 1 and max(scalable_load_watermark_age_seconds) > 180
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The load pipeline is {{ $value | humanizeDuration }} behind: the rules of load hold still"
      - alert: ScalableEvaluationsOverdue
        expr: max(scalable_autoscale_overdue_seconds) > 60
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Nobody evaluates topics that are due: is a Celery worker and is beat running?"
      - alert: ScalableEvaluationsFail
        expr: max(scalable_autoscale_topics_failing) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} topics cannot be evaluated; the workers' logs say why"
      - alert: ScalableOperationStuck
        expr: max(scalable_operation_oldest_unfinished_seconds) > 300
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "An operation has been under way for {{ $value | humanizeDuration }}; its topic is not scaled meanwhile"
      - alert: ScalableOperationsFail
        expr: max by (kind) (increase(scalable_operations_total{outcome="FAILED"}[15m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "Operations of kind {{ $labels.kind }} fail"
      - alert: ScalableTopicFlaps
        expr: max by (topic) (increase(scalable_topic_flaps_total[1h])) > 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.topic }} is split and merged to and fro: its thresholds are too near each other"
      - alert: ScalableFlaps
        expr: max(increase(scalable_autoscale_flaps_total[1h])) > 20
        labels: {severity: warning}
        annotations:
          summary: "Splits and merges of many topics undo each other"
      - alert: ScalableTopicCapped
        expr: max by (topic) (scalable_topic_split_capped) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.topic }} would be split, but has maxSegments already"
      - alert: ScalableTopicDeep
        expr: max by (topic) (scalable_topic_merge_capped) == 1
        for: 1h
        labels: {severity: info}
        annotations:
          summary: "{{ $labels.topic }} would be merged, but its lineage has maxDagDepth merges"
      - alert: ScalableConsumersIdle
        expr: |
          max by (topic, subscription) (scalable_subscription_consumers{type="STREAM"})
            > max by (topic, subscription) (scalable_subscription_assignable_segments{type="STREAM"})
        for: 15m
        labels: {severity: info}
        annotations:
          summary: "{{ $labels.subscription }} of {{ $labels.topic }} has more consumers than segments to read"
