"""Batch payloads in Apache Pulsar. See docs/design/pulsar-storage.md."""
