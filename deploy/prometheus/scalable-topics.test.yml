# Run with: promtool test rules scalable-topics.test.yml
rule_files: [scalable-topics.rules.yml]
evaluation_interval: 1m
tests:
  - name: one of two nodes dies
    interval: 1m
    input_series:
      - {series: 'up{job="scalable-topics",instance="a"}', values: 1+0x10}
      - {series: 'up{job="scalable-topics",instance="b"}', values: 1 0 1 1 0+0x6}
      - {series: 'up{job="other",instance="c"}', values: 0+0x10}
      - {series: 'scalable_node_ready{instance="a"}', values: 1+0x10}
      - {series: 'scalable_unhealthy_components{instance="a",kind="node"}', values: 0+0x4 1+0x5}
      - {series: 'scalable_unhealthy_components{instance="a",kind="spark"}', values: 1+0x10}
    alert_rule_test:
      # The gap in minute 1 is a restart, as in a rolling upgrade.
      - {eval_time: 1m, alertname: ScalableNodeDown, exp_alerts: []}
      - eval_time: 7m
        alertname: ScalableNodeDown
        exp_alerts:
          - exp_labels: {severity: critical, job: scalable-topics, instance: b}
            exp_annotations: {summary: Node b does not answer}
      - eval_time: 7m
        alertname: ScalableComponentUnhealthy
        exp_alerts:
          - exp_labels: {severity: critical, kind: node}
            exp_annotations: {summary: A node process is down or stalled}
      - {eval_time: 7m, alertname: ScalableOutage, exp_alerts: []}

  - name: the autoscaler is behind, and then stops
    interval: 1m
    input_series:
      - {series: 'scalable_autoscale_overdue_seconds{instance="a"}', values: 90+0x10}
      - {series: 'scalable_unhealthy_components{instance="a",kind="autoscaler"}', values: 0+0x6 1+0x3}
    alert_rule_test:
      - {eval_time: 6m, alertname: ScalableEvaluationsOverdue, exp_alerts: []}
      - eval_time: 6m
        alertname: ScalableAutoscalerBehind
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations: {summary: The autoscaler is 1m 30s behind. Scaling windows and merges are late.}
      - {eval_time: 10m, alertname: ScalableAutoscalerBehind, exp_alerts: []}
      - eval_time: 10m
        alertname: ScalableEvaluationsOverdue
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations: {summary: Autoscale evaluations are overdue. Check that a Celery worker and beat are running.}

  - name: a task stays paused, and commits stop waiting for the disk
    interval: 1m
    input_series:
      - {series: 'scalable_unhealthy_components{instance="a",kind="task"}', values: 1+0x16}
      - {series: 'scalable_unhealthy_components{instance="a",kind="postgres"}', values: 0+0x9 1+0x6}
    alert_rule_test:
      - {eval_time: 9m, alertname: ScalableTaskUnhealthy, exp_alerts: []}
      - {eval_time: 9m, alertname: ScalableCommitsNotDurable, exp_alerts: []}
      - eval_time: 16m
        alertname: ScalableTaskUnhealthy
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations: {summary: A periodic task is paused or keeps failing}
      - eval_time: 16m
        alertname: ScalableCommitsNotDurable
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations: {summary: "PostgreSQL is read-only, waits for a standby, or has synchronous_commit off"}

  - name: one node stays saturated, and another recovers
    interval: 1m
    input_series:
      - {series: 'scalable_node_saturated{instance="a"}', values: 1+0x6}
      - {series: 'scalable_node_saturated{instance="b"}', values: 1 1 1 0+0x3}
    alert_rule_test:
      - {eval_time: 2m, alertname: ScalableNodeSaturated, exp_alerts: []}
      - eval_time: 6m
        alertname: ScalableNodeSaturated
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations: {summary: Node a is short of CPU}

  - name: the last node loses the database, recovers, and disappears
    interval: 1m
    input_series:
      - {series: 'scalable_node_ready{instance="a"}', values: 1 1 0 0 1 stale}
    alert_rule_test:
      - eval_time: 3m
        alertname: ScalableOutage
        exp_alerts: &outage
          - exp_labels: {severity: critical}
            exp_annotations: {summary: "No node is ready, or Prometheus cannot scrape any"}
      - {eval_time: 4m, alertname: ScalableOutage, exp_alerts: []}
      - {eval_time: 6m, alertname: ScalableOutage, exp_alerts: *outage}

  - name: a subscription lags and catches up, as seen by two nodes
    interval: 1m
    input_series:
      - series: 'scalable_problem_start_timestamp_seconds{instance="a",kind="lag",resource="acme/shop/orders",subject="billing"}'
        values: 1+0x7 stale
      - series: 'scalable_problem_start_timestamp_seconds{instance="b",kind="lag",resource="acme/shop/orders",subject="billing"}'
        values: 1+0x7 stale
    alert_rule_test:
      - {eval_time: 4m, alertname: ScalableSubscriptionLagging, exp_alerts: []}
      - eval_time: 6m
        alertname: ScalableSubscriptionLagging
        exp_alerts:
          - exp_labels: {severity: warning, resource: acme/shop/orders, subject: billing}
            exp_annotations: {summary: "A subscription is lagging: billing of acme/shop/orders"}
      - {eval_time: 6m, alertname: ScalableDeadLetters, exp_alerts: []}
      - {eval_time: 8m, alertname: ScalableSubscriptionLagging, exp_alerts: []}

  - name: a topic stops receiving messages
    interval: 1m
    input_series:
      - {series: 'scalable_problem_start_timestamp_seconds{kind="idle",resource="acme/shop/orders"}', values: 1 1}
    alert_rule_test:
      - eval_time: 1m
        alertname: ScalableTopicIdle
        exp_alerts:
          - exp_labels: {severity: warning, resource: acme/shop/orders}
            exp_annotations: {summary: "A topic receives no messages: acme/shop/orders"}

  - name: dead letters appear, and newer ones then push them off the list
    interval: 1m
    input_series:
      - {series: 'scalable_problems_omitted{kind="dead_letters",severity="warning"}', values: 0 0 1}
      - series: 'scalable_problem_start_timestamp_seconds{kind="dead_letters",resource="acme/shop/jobs",subject="workers"}'
        values: 1 1 stale
    alert_rule_test:
      - eval_time: 1m
        alertname: ScalableDeadLetters
        exp_alerts:
          - exp_labels: {severity: warning, resource: acme/shop/jobs, subject: workers}
            exp_annotations: {summary: "A subscription has dead letters: workers of acme/shop/jobs"}
      - {eval_time: 1m, alertname: ScalableProblemsOmitted, exp_alerts: []}
      - eval_time: 2m
        alertname: ScalableProblemsOmitted
        exp_alerts:
          - exp_labels: {severity: warning, kind: dead_letters}
            exp_annotations: {summary: 1 older or silenced problems of the kind dead_letters have no alert of their own}

  - name: a second topic rejects its producers
    interval: 1m
    input_series:
      - {series: 'scalable_problem_start_timestamp_seconds{kind="quota",severity="critical",resource="acme/shop/logs"}', values: 1x9}
      - {series: 'scalable_problem_start_timestamp_seconds{kind="quota",severity="critical",resource="acme/shop/jobs"}', values: _ _ 1x7}
      - {series: 'scalable_problem_start_timestamp_seconds{kind="lag",severity="warning",resource="acme/shop/jobs"}', values: 1x9}
    alert_rule_test:
      - {eval_time: 4m, alertname: ScalableProblem, exp_alerts: []}
      - eval_time: 8m
        alertname: ScalableProblem
        exp_alerts:
          - exp_labels: {severity: critical, kind: quota, resource: acme/shop/logs}
            exp_annotations: {summary: acme/shop/logs has a problem of the kind quota}
          - exp_labels: {severity: critical, kind: quota, resource: acme/shop/jobs}
            exp_annotations: {summary: acme/shop/jobs has a problem of the kind quota}

  - name: an attached cluster is unreachable
    interval: 1m
    input_series:
      - {series: 'scalable_problem_start_timestamp_seconds{kind="service",severity="critical",subject="pulsar/prod"}', values: 1x9}
      - {series: 'scalable_problem_start_timestamp_seconds{kind="service",severity="critical",subject="Pulsar"}', values: 1x9}
    alert_rule_test:
      - {eval_time: 1m, alertname: ScalableAttachedClusterUnhealthy, exp_alerts: []}
      - eval_time: 3m
        alertname: ScalableAttachedClusterUnhealthy
        exp_alerts:
          - exp_labels: {severity: critical, subject: pulsar/prod}
            exp_annotations: {summary: "Topics of an attached Pulsar cluster are not being checked: pulsar/prod"}

  - name: a token is about to expire, and then expires
    interval: 1m
    input_series:
      - series: 'scalable_problem_start_timestamp_seconds{kind="credential",severity="warning",subject="peer_token/west"}'
        values: 1 1 stale
      - series: 'scalable_problem_start_timestamp_seconds{kind="credential",severity="critical",subject="peer_token/west"}'
        values: _ _ 1
    alert_rule_test:
      - eval_time: 1m
        alertname: ScalableCredentialExpiring
        exp_alerts:
          - exp_labels: {severity: warning, subject: peer_token/west}
            exp_annotations: {summary: "A certificate or token must be replaced: peer_token/west"}
      - {eval_time: 1m, alertname: ScalableCredentialExpired, exp_alerts: []}
      - {eval_time: 2m, alertname: ScalableCredentialExpiring, exp_alerts: []}
      - eval_time: 2m
        alertname: ScalableCredentialExpired
        exp_alerts:
          - exp_labels: {severity: critical, subject: peer_token/west}
            exp_annotations: {summary: "A certificate or token in use has expired: peer_token/west"}

  - name: the diagnosis and the load pipeline stop
    interval: 1m
    input_series:
      - {series: scalable_diagnosis_stale, values: 1+0x6}
      - {series: scalable_load_pipeline_seen, values: 1+0x6}
      - {series: scalable_load_watermark_age_seconds, values: 0+60x6}
    alert_rule_test:
      - eval_time: 6m
        alertname: ScalableDiagnosisStale
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations: {summary: "Topics are not being checked, so lag and dead letters raise no alert"}
      - eval_time: 6m
        alertname: ScalableLoadPipelineBehind
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations: {summary: The load pipeline is 6m 0s behind. Load-based scaling is paused.}

  - name: an external disk fills, and a failover loses messages
    interval: 1m
    input_series:
      - {series: 'scalable_unhealthy_components{kind="disk"}', values: 0 1 1}
      - {series: 'scalable_problem_start_timestamp_seconds{kind="loss",resource="acme/shop/orders"}', values: _ _ 1}
    alert_rule_test:
      - {eval_time: 1m, alertname: ScalableMessagesLost, exp_alerts: []}
      - eval_time: 2m
        alertname: ScalableDiskFull
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations: {summary: "The database's disk is full and producers are rejected"}
      - eval_time: 2m
        alertname: ScalableMessagesLost
        exp_alerts:
          - exp_labels: {severity: critical, resource: acme/shop/orders}
            exp_annotations: {summary: "A failover, a restore or Pulsar has lost messages of acme/shop/orders"}

  - name: a replicated subscription has a conflict
    interval: 1m
    input_series:
      - {series: 'scalable_replicated_subscription_conflict{topic="orders",subscription="billing"}', values: 0 1x9}
      - {series: 'scalable_replicated_subscription_conflict{topic="orders",subscription="mail"}', values: 0x10}
    alert_rule_test:
      - {eval_time: 2m, alertname: ScalableSubscriptionConflict, exp_alerts: []}
      - eval_time: 7m
        alertname: ScalableSubscriptionConflict
        exp_alerts:
          - exp_labels: {severity: warning, topic: orders, subscription: billing}
            exp_annotations: {summary: billing of orders shares no progress with a peer}

  - name: the disk and a quota run out within two weeks
    interval: 1m
    input_series:
      - {series: 'scalable_problem_start_timestamp_seconds{kind="capacity",resource="",subject="outlook/disk"}', values: _ 1}
      - {series: 'scalable_problem_start_timestamp_seconds{kind="quota",resource="acme/shop",subject="outlook/total_storage"}', values: _ 1}
      - {series: 'scalable_problem_start_timestamp_seconds{kind="quota",resource="acme/mail",subject=""}', values: 1 1}
    alert_rule_test:
      - {eval_time: 0m, alertname: ScalableCapacityRunningOut, exp_alerts: []}
      - eval_time: 1m
        alertname: ScalableCapacityRunningOut
        exp_alerts:
          - exp_labels: {severity: warning, subject: outlook/disk}
            exp_annotations: {summary: "A resource runs out within two weeks: outlook/disk"}
          - exp_labels: {severity: warning, resource: acme/shop, subject: outlook/total_storage}
            exp_annotations: {summary: "A resource runs out within two weeks: outlook/total_storage of acme/shop"}
