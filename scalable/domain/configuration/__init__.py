"""Settings, and the changes to them. See docs/design/configuration.md."""
