"""Read the messages in a user's file, for the CLI and for the server's uploads. Start at `reader.py`.

A published message cannot be taken back, so an ambiguous file is refused instead of guessed at. The server
reads its tenants' files with this package, so time must be linear, and memory bounded by one record.
"""
