site_name: Scalable Topics
site_description: Topics that split and merge while producers and consumers run
use_directory_urls: false # Lets a browser open the built site without a server.

theme:
  name: material
  font: false
  features: [content.code.copy, navigation.footer, navigation.sections, navigation.tabs]

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

markdown_extensions:
  - admonition
  - attr_list
  - pymdownx.highlight
  - pymdownx.superfences:
      # On a page with a diagram, the browser loads Mermaid from unpkg.com. Offline, it shows the diagram's source.
      custom_fences: [{ name: mermaid, class: mermaid }]
  - toc:
      permalink: true

hooks: [tools/bench/charts.py]

nav:
  - Home: index.md
  - tutorial.md
  - How-to guides:
      - Get started:
          - how-to/install.md
          - how-to/python-sdk.md
          - how-to/cli.md
          - how-to/console.md
      - Write applications:
          - how-to/produce.md
          - how-to/consume.md
          - how-to/work-queues.md
          - how-to/transactions.md
          - how-to/outbox.md
          - how-to/schemas.md
          - how-to/testing.md
      - Connect other systems:
          - how-to/pulsar-clients.md
          - how-to/spark-connector.md
          - how-to/flink.md
          - how-to/beam.md
          - how-to/event-time.md
      - Manage topics:
          - how-to/messages.md
          - how-to/settings.md
          - how-to/configuration-files.md
          - how-to/autoscaling.md
          - how-to/scale-consumers.md
      - Run in production:
          - how-to/deployment.md
          - how-to/compose.md
          - how-to/kubernetes.md
          - how-to/access-control.md
          - how-to/personal-data.md
          - how-to/single-sign-on.md
          - how-to/audit.md
          - how-to/problems.md
          - how-to/cluster-health.md
          - how-to/capacity.md
          - how-to/spark-jobs.md
          - how-to/backup-and-restore.md
          - how-to/upgrade.md
      - Run in several regions:
          - how-to/geo-replication.md
          - how-to/failover.md
      - Use a Pulsar cluster:
          - how-to/attach-pulsar.md
          - how-to/pulsar-storage.md
          - how-to/migrate-in-place.md
          - how-to/migrate-from-pulsar.md
  - Concepts:
      - concepts/ways-to-run.md
      - concepts/topics.md
      - concepts/delivery-guarantees.md
      - concepts/autoscaling.md
  - Reference:
      - reference/glossary.md
      - reference/stability.md
      - reference/limits.md
      - reference/file-formats.md
      - Write applications:
          - reference/sdk.md
          - reference/outbox.md
          - reference/cli.md
          - reference/rest.md
          - reference/transactions.md
          - reference/spark.md
          - reference/capacity-report.md
      - Run a server:
          - reference/settings.md
          - reference/database.md
          - reference/attached-clusters.md
          - reference/autoscaling-policy.md
          - reference/metrics.md
          - reference/benchmarks.md
      - Write a client:
          - reference/protocol.md
          - reference/websocket.md
          - reference/batch-format.md
      - Compare with Pulsar:
          - reference/pulsar-compatibility.md
          - reference/specifications.md
  - Design:
      - design/layout.md
      - design/storage.md
      - design/ordered-delivery.md
      - design/queues.md
      - design/controller.md
      - design/autoscaling.md
      - design/replication.md
      - design/pulsar.md
      - design/connectors.md
      - design/security.md
      - design/failures.md
  - Development:
      - reference/storage-schema.md
      - development/soak.md
      - development/pulsar-tests.md
