"""Read settings, and preview or apply lists of changes. See docs/design/configuration.md."""
