"""The session of stream and checkpoint consumers."""
