"""The formats of message values that have a schema."""
