"""Table and data migrations. See `scalable.metadata.schema` for SQL functions and triggers."""
