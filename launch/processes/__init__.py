"""Child process management: startup, logs and cleanup."""
