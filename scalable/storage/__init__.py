"""Storage for the messages, cursors and deduplication state of segments."""
