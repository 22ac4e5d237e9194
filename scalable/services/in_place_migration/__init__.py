"""Migrate a classic topic within its attached Pulsar cluster. See docs/design/in-place-migration.md."""
