"""The consumer of QUEUE subscriptions."""
