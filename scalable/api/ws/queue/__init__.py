"""The endpoint for queue consumers."""
