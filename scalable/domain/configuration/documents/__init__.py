"""A namespace's configuration as one document. See docs/design/documents.md."""
