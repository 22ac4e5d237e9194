"""The rules for attached Pulsar clusters. See docs/design/attached-clusters.md."""
