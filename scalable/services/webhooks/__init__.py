"""Notify other systems when a problem starts or ends. See docs/design/webhooks.md."""
