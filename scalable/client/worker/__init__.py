"""Run a handler function for each message of a consumer."""
