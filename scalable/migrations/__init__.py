"""Table and data migrations. See `scalable.metadata.db_schema` for SQL functions and triggers."""
