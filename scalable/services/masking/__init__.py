"""Show messages with only their visible fields. See docs/design/security.md#masked-messages."""
