"""Migrate regular Pulsar topics to scalable topics. See docs/design/migration.md."""
