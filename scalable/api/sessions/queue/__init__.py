"""The session of queue consumers."""
