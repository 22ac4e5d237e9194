"""A seeded simulation of ordered delivery. See docs/design/testing.md."""
