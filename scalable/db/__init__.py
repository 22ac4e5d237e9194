"""The database backend, and the helpers that run SQL through it. See ARCHITECTURE.md."""
