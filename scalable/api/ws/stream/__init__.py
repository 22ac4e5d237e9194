"""The endpoint for stream and checkpoint consumers."""
