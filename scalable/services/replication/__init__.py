"""Send and receive replicated messages. See docs/design/replication.md."""
