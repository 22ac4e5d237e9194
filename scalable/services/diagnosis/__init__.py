"""Find, store and report problems. See docs/design/diagnosis.md."""
