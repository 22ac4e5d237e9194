site_name: Scalable Topics
site_description: Topics that split and merge while producers and consumers run
use_directory_urls: false # Lets a browser open the built site without a server.

theme:
  name: material
  font: false
  features: [content.code.copy, navigation.footer, navigation.tabs]

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

markdown_extensions:
  - admonition
  - attr_list
  - mkdocs-click
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true

hooks: [tools/docs.py]

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [.]
          options:
            filters: ["!^_"]
            inherited_members: true
            members_order: source
            merge_init_into_class: true
            show_bases: false
            show_root_full_path: false
            show_root_heading: true
            show_source: false

nav:
  - Home: index.md
  - tutorial.md
  - How-to guides:
      - how-to/install.md
      - how-to/run-locally.md
      - how-to/python-sdk.md
      - how-to/produce.md
      - how-to/consume.md
      - how-to/work-queues.md
      - how-to/transactions.md
      - how-to/replicated-subscriptions.md
      - how-to/manage-topics.md
      - how-to/migrate-from-pulsar.md
      - how-to/quotas.md
      - how-to/geo-replication.md
      - how-to/pulsar-storage.md
      - how-to/handle-errors.md
      - how-to/console.md
      - how-to/cli.md
      - how-to/messages.md
      - how-to/autoscaling.md
      - how-to/scale-consumers.md
      - how-to/attach-pulsar.md
      - how-to/spark-connector.md
      - how-to/spark-jobs.md
      - how-to/capacity.md
      - how-to/deployment.md
      - how-to/backup-and-restore.md
      - how-to/nginx.md
      - how-to/pgbouncer.md
      - how-to/access-control.md
      - how-to/audit.md
      - how-to/cluster-health.md
  - Concepts:
      - concepts/topics.md
      - concepts/subscriptions.md
      - concepts/delivery-guarantees.md
      - concepts/autoscaling.md
      - concepts/load-pipeline.md
  - Reference:
      - reference/sdk.md
      - reference/cli.md
      - reference/rest.md
      - reference/settings.md
      - reference/autoscaling-policy.md
      - reference/transactions.md
      - reference/metrics.md
      - reference/spark.md
      - reference/protocol.md
      - reference/websocket.md
      - reference/batch-format.md
      - reference/pulsar-compatibility.md
      - reference/specifications.md
      - reference/benchmarks.md
      - reference/glossary.md
  - Design:
      - design/segment-dag.md
      - design/operations.md
      - design/migration.md
      - design/storage.md
      - design/pulsar-storage.md
      - design/group-commit.md
      - design/stream-reads.md
      - design/timelines.md
      - design/deadlines.md
      - design/producers.md
      - design/subscriptions.md
      - design/replicated-subscriptions.md
      - design/queues.md
      - design/transactions.md
      - design/replication.md
      - design/controller.md
      - design/websockets.md
      - design/rest-api.md
      - design/access-control.md
      - design/retention.md
      - design/quotas.md
      - design/stats.md
      - design/autoscaling.md
      - design/load-pipeline.md
      - design/attached-clusters.md
      - design/console.md
      - design/health.md
      - design/launcher.md
      - design/testing.md
  - Development:
      - development/soak.md
      - development/hot-tables.md
