"""Request and response types. Their docstrings appear in the OpenAPI schema."""
